"""The agent configuration that starts a new Mesh cluster with the trust domain and root of a Consul cluster."""

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from mesh.ca.authority import trust_domain
from mesh.ca.rotation import adopt_root, cluster_id_in, read_own_key
from mesh.ca.settings import canonical, read_settings
from mesh.errors import Refused
from mesh.migrate.consul.records import CA_CONFIG, CA_PROVIDER_STATE, CA_ROOT, REGISTRATION

_KEPT_SETTINGS: Final = ("LeafCertTTL", "IntermediateCertTTL", "RootCertTTL", "PrivateKeyType", "PrivateKeyBits")

_Record = dict[str, Any]


class Trust(msgspec.Struct, frozen=True):
    """Consul's CA. `config` is the content of an agent configuration file, and contains the root's private key."""

    datacenter: str
    domain: str
    root_id: str
    config: dict[str, object]

    def __repr__(self) -> str:
        return f"Trust({self.datacenter!r}, {self.domain!r})"


def trust_in(records: Iterable[tuple[int, object]], *, datacenter: str, now_s: float) -> Trust:
    """Find the active root and its key in a snapshot's records. Raise Refused if Mesh cannot sign with them.

    `datacenter` is needed only if the snapshot does not name one.
    """
    found: dict[int, list[_Record]] = {CA_ROOT: [], CA_PROVIDER_STATE: [], CA_CONFIG: []}
    named = set()
    for record_type, value in records:
        if not isinstance(value, dict):
            continue
        if record_type in found:
            found[record_type].append(value)
        elif record_type == REGISTRATION and value.get("Datacenter") and not value.get("PeerName"):
            named.add(str(value["Datacenter"]))
    root = next((one for one in found[CA_ROOT] if one.get("Active")), None)
    if root is None or not found[CA_CONFIG]:
        raise Refused("the snapshot has no CA: Consul's service mesh is off. Start Mesh with a CA of its own")
    config = found[CA_CONFIG][-1]
    if config.get("Provider") != "consul":
        raise Refused(
            f"Consul uses the CA provider {config.get('Provider')!r}, so the snapshot lacks the root's key. Change to "
            "the provider `consul` with `consul connect ca set-config`, and save a new snapshot"
        )
    root_pem = str(root.get("RootCert") or "")
    key_pem = _key_of(root_pem, found[CA_PROVIDER_STATE])
    cluster_id = str(config.get("ClusterID") or "") or cluster_id_in(root_pem)
    given = config.get("Config")
    kept = canonical({name: given.get(name) or None for name in _KEPT_SETTINGS} if isinstance(given, dict) else {})
    adopt_root(root_pem, read_own_key(key_pem), cluster_id=cluster_id, leaf_s=read_settings(kept).leaf_s, now_s=now_s)
    datacenter = _datacenter(named, datacenter)
    ca_config = {"cluster_id": cluster_id, **kept, "root_cert": root_pem, "private_key": key_pem}
    settings: dict[str, object] = {"datacenter": datacenter, "connect": {"ca_config": ca_config}}
    return Trust(datacenter, trust_domain(cluster_id), str(root.get("ID")), settings)


def _key_of(root_pem: str, states: Iterable[_Record]) -> str:
    for state in states:
        if str(state.get("RootCert") or "").strip() == root_pem.strip() and state.get("PrivateKey"):
            if state.get("IntermediateCert"):
                break  # the key belongs to the intermediate
            return str(state["PrivateKey"])
    raise Refused(
        "the snapshot lacks the key of Consul's active root, as that of a secondary datacenter does. Only a primary "
        "datacenter can share its root with Mesh"
    )


def _datacenter(named: set[str], given: str) -> str:
    if given and named and given not in named:
        raise Refused(f"the snapshot is from the datacenter {', '.join(sorted(named))}, not {given}")
    if not given and len(named) != 1:
        raise Refused("the snapshot does not name its datacenter, which is part of every SPIFFE ID; pass -datacenter")
    return given or next(iter(named))
