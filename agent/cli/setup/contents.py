"""The configuration files and resources that the setup commands write."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from agent.cli.common.installation import CONFIG_DIR, DATA_DIR
from mesh.model.check import DEFAULT_CHECK_SUFFIX
from mesh.model.config.sites import REDIRECT_PREFIX, SITE_PREFIX
from mesh.model.remote.destinations import split_label
from mesh.proxy_settings import ProxySettings
from mesh.rules.gateways import sites

Settings = dict[str, Any]

AGENT_FILE: Final = CONFIG_DIR / "agent.json"
FIRST_START_FILE: Final = CONFIG_DIR / "first-start.json"  # settings for one start only, with a secret
# For the first start, so that no backup is older than the recovery key.
NO_BACKUPS: Final = {"snapshot_agent": {"local_storage": {"path": ""}}}
_GATEWAY_API: Final = "gateway.networking.k8s.io/v1"
_CERT_MANAGER: Final = "cert-manager.io/v1"


def as_file(settings: Settings) -> str:
    return json.dumps(settings, indent=2) + "\n"


def agent_settings(node: str, address: str, datacenter: str, *, is_server: bool) -> Settings:
    """Return the settings of every agent. Stopping it leaves its workers running, so a restart interrupts no call."""
    return {
        "node_name": node,
        "datacenter": datacenter,
        "server": is_server,
        "bind_addr": address,
        "data_dir": str(DATA_DIR),
        "leave_on_terminate": False,
    }


def new_cluster_settings(gossip_key: str) -> Settings:
    """Return the further settings of the first server. Other servers get theirs from the leader."""
    return {
        "encrypt": gossip_key,
        "acl": {"enabled": True, "default_policy": "deny"},
        "default_intention_policy": "deny",
    }


def bootstrap_settings(management_token: str) -> Settings:
    """Return the settings that create a cluster. If they stayed, a server that lost its disk would create another."""
    return {
        "bootstrap": True,
        "bootstrap_secure": True,
        "acl": {"tokens": {"initial_management": management_token}},
        **NO_BACKUPS,
    }


def service_definition(
    name: str,
    port: int,
    check_path: str,
    calls: Sequence[tuple[str, int]],
    token: str,
    meta: dict[str, str],
    *,
    service_id: str = "",
    check_failures: int = 1,
) -> Settings:
    """Return the file of a service with a sidecar. Without a `port`, the service only calls others."""
    upstreams = [_upstream(callee, local_port) for callee, local_port in calls]
    proxy: Settings = {"upstreams": upstreams} if upstreams else {}
    sidecar: Settings = {"proxy": proxy | {"config": {ProxySettings.hide_from_discovery.key: True}}}
    service: Settings = {"name": name, "token": token}
    if service_id not in ("", name):
        service["id"] = service_id
    if meta:
        service["meta"] = meta
    if port:
        probe: Settings = {"tcp": f"127.0.0.1:{port}"}
        if check_path:
            threshold = {"failures_before_critical": check_failures} if check_failures > 1 else {}
            probe = {"http": f"http://127.0.0.1:{port}{check_path}", **threshold}
        service |= {"port": port, "check": {"name": name + DEFAULT_CHECK_SUFFIX, **probe, "interval": "5s"}}
    return {"service": service | {"connect": {"sidecar_service": sidecar}}}


def _upstream(label: str, port: int) -> Settings:
    name, origin = split_label(label)
    remote = {"datacenter": origin.datacenter, "destination_peer": origin.peer}
    return {"destination_name": name, **{key: value for key, value in remote.items() if value}, "local_bind_port": port}


def _resource(api_version: str, kind: str, name: str, **rest: object) -> Settings:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **rest}


def gateway(name: str) -> Settings:
    return _resource(_GATEWAY_API, "Gateway", name, spec=sites.gateway_spec())


def lets_encrypt(name: str, email: str) -> Settings:
    return _resource(_CERT_MANAGER, "ClusterIssuer", name, spec=sites.lets_encrypt_spec(email))


def site_name(host: str) -> str:
    """Return the name of a host name's ListenerSet, route, Secret and Certificate."""
    return SITE_PREFIX + host


def site(
    host: str, service: str, port: int, gateway_name: str, *, paths: Mapping[str, tuple[str, int]] | None = None
) -> list[Settings]:
    """Return the resources that serve a service at https://HOST, and redirect plain HTTP there.

    `paths` has another service and its port for each path prefix.
    """
    name, backends = site_name(host), {"/": (service, port), **(paths or {})}
    return [
        _resource(_GATEWAY_API, "ListenerSet", name, spec=sites.listeners_spec(host, gateway_name)),
        _resource(_GATEWAY_API, "HTTPRoute", name, spec=sites.route_spec(host, backends)),
        _resource(_GATEWAY_API, "HTTPRoute", REDIRECT_PREFIX + host, spec=sites.redirect_spec(host, gateway_name)),
    ]


def certificate(host: str, issuer: str) -> Settings:
    return _resource(_CERT_MANAGER, "Certificate", site_name(host), spec=sites.certificate_spec(host, issuer))


def secret(host: str, chain_pem: str, key_pem: str) -> Settings:
    data = {"tls.crt": chain_pem, "tls.key": key_pem}
    return _resource("v1", "Secret", site_name(host), type="kubernetes.io/tls", stringData=data)


def key_of(resource: Mapping[str, Any]) -> tuple[str, str]:
    """Return a resource's kind and name."""
    return resource["kind"], resource["metadata"]["name"]
