"""The CA for service certificates, which runs on the leader: it creates and rotates roots, and signs leaves.

After an election, the new leader first applies all committed log entries and then calls `ensure_root`. It signs
certificates until it loses leadership. The root's private key exists only in the servers' replicated state and in the
leader's memory.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Sequence

import trio
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from msgspec.structs import replace

from agent.server.ca.revocations import with_unmarked_expiry, without_expired
from agent.system.runtime import Runtime
from mesh.ca import authority
from mesh.ca.authority import SigningKey
from mesh.ca.intermediate import REQUEST_LIFETIME_S, has_chain, read_subject_name, root_under, signing_request
from mesh.ca.key_pairs import timestamp
from mesh.ca.lifetimes import signing_with, with_reduced_bound, with_tolerance
from mesh.ca.rotation import (
    TRUSTED_LEAF_LIVES,
    adopt_root,
    cluster_id_in,
    cross_signed,
    keeps_root,
    read_own_key,
    with_new_root,
    with_pending_root,
    without_expired_roots,
    without_old_roots,
)
from mesh.ca.settings import CaSettings, read_settings, without_key
from mesh.errors import LimitExceeded, MeshError, NoLeader, PermissionDenied, Refused
from mesh.model.command import Applied, CaRootsSet, Command, CommandResult, Rejected
from mesh.model.security.acl import AclToken
from mesh.model.security.ca import BACKDATE_S, OUTAGE_TOLERANCE, OWN_KEY, CaConfig, CaRoot, IssuedLeaf
from mesh.proxy.workers.sync_status import NodeProxies, proxies_lacking_root, proxies_trusting_other_roots
from mesh.state.store import Store

_LOG = logging.getLogger("mesh.ca")

CSR_WAIT_S_MAX = 0.5  # maximum time that a CSR waits in the rate limiter
TEND_INTERVAL_S = 3600.0  # as in Consul
OWN_ROOT_WARNING_S = 30 * 86400.0
USER_LEAF_S = 600.0  # sidecars also check that the login still exists
USER_CSRS_PER_S = 20.0  # leaves most of the CA's default rate to services
ROOT_LOADING_S = 6.0  # for the proxies of remote clusters, which report nothing

_CURVES = {256: ec.SECP256R1(), 384: ec.SECP384R1(), 521: ec.SECP521R1()}
_DEFAULTS = CaConfig()
_OWN_ROOT = ("PrivateKey", "RootCert")
_NEW_INTERMEDIATE = "replace the certificate with `mesh connect ca csr` and `mesh connect ca import`"

Proxies = Callable[[], Awaitable[Sequence[NodeProxies]]]
"""A function that asks all agents for the state of their proxies."""


class _Turns:
    """A rate limiter that spaces requests evenly and rejects those that would wait too long."""

    def __init__(self, wait_s_max: float) -> None:
        self._wait_s_max = wait_s_max
        self._last_at = -math.inf

    async def take(self, per_second: float) -> None:
        """Wait until the rate limit of `per_second` requests per second (0 means unlimited) allows one more request.

        Raises LimitExceeded if the wait would exceed the limiter's maximum.
        """
        now = trio.current_time()
        turn_at = max(now, self._last_at + 1.0 / per_second) if per_second else now
        if turn_at - now > self._wait_s_max:
            raise LimitExceeded(f"more than {per_second:g} certificate requests per second; retry later")
        self._last_at = turn_at
        await trio.sleep_until(turn_at)


class CertificateAuthority:
    """The CA that signs service certificates and rotates its own root. Only the leader's instance is used."""

    def __init__(
        self,
        *,
        state: Store,
        apply: Callable[[Command], Awaitable[CommandResult]],
        runtime: Runtime,
        datacenter: str,
        cluster_id: str = "",
        first_config: CaConfig = _DEFAULTS,
    ) -> None:
        """Create the CA. `apply` is a function that commits a command to the Raft log.

        `cluster_id` presets the trust domain's UUID, which is otherwise random. `first_config` is the CA configuration
        for creating the first root, and may contain an operator's private key.
        """
        self._state = state
        self._apply = apply
        self._runtime = runtime
        self._datacenter = datacenter
        self._cluster_id = cluster_id
        self._first_config = first_config
        self._changing = trio.Lock()  # generating an RSA key can take half a minute
        self._turns = _Turns(CSR_WAIT_S_MAX)
        self._user_turns = _Turns(10 * CSR_WAIT_S_MAX)  # CI starts many jobs together
        self._loaded: tuple[CaRoot, SigningKey] | None = None
        self._read: tuple[CaConfig, CaSettings] | None = None

    async def ensure_root(self) -> None:
        """Create the CA's root certificate if there is none. The leader must have applied all committed entries.

        Raises Refused if the CA configuration is invalid, and passes on errors from the Raft write. Repeated calls are
        safe, even across a leader change, because the root is written with compare-and-set.
        """
        if self._state.signing_root() is not None:
            return
        given = self._first_config.settings
        settings = read_settings(given)
        cluster_id = self._cluster_id or (cluster_id_in(settings.root_cert_pem) if settings.root_cert_pem else "")
        cluster_id = cluster_id or self._runtime.new_uuid()
        changed_at = self._state.roots.changed_at
        try:
            root = await self._new_root(settings, cluster_id)
        except Refused as error:
            raise Refused(f"connect.ca_config: {error}") from error
        config = replace(self._first_config, settings=without_key(given))
        roots = with_unmarked_expiry(self._state, (root,), self._runtime.unix_time_s())
        result = await self._apply(CaRootsSet(cluster_id, roots, cas_index=changed_at, config=config))
        if isinstance(result, Applied) and result.ok:
            _LOG.info("created the CA root %s of trust domain %s", root.root_id, authority.trust_domain(cluster_id))
        elif self._state.signing_root() is None:
            # A rejection is fine if another leader's root was committed first.
            raise Refused(f"the new CA root was rejected: {_reason(result)}")

    async def configure(self, wanted: CaConfig) -> None:
        """Apply the CA configuration `wanted`, and rotate the root if it specifies another key or certificate.

        If `wanted.modify_index` is not 0, it must equal the modify index of the stored configuration. The change is a
        single Raft log entry, so it is safe to retry if the outcome is unknown. Raises NoLeader while the CA has no
        root yet and Refused for an invalid change, and passes on errors from the Raft write.
        """
        async with self._changing:
            current, active = self._state.roots.config, self._state.signing_root()
            if active is None:
                raise _not_ready()
            if wanted.provider != current.provider:
                text = f'unknown CA provider "{wanted.provider[:64]}"; there is only "{current.provider}"'
                raise Refused(f"could not initialize provider: {text}")
            if OUTAGE_TOLERANCE in current.settings:  # tools for Consul omit it, and must not turn it off
                kept = {OUTAGE_TOLERANCE: current.settings[OUTAGE_TOLERANCE]}
                wanted = replace(wanted, settings=kept | wanted.settings)
            try:
                settings = read_settings(wanted.settings)
                keeps = keeps_root(active, settings, has_own_key=bool(current.settings.get("PrivateKey")))
            except Refused as error:
                raise Refused(f"error configuring provider: {error}") from error
            shown = without_key(wanted.settings)
            if keeps and shown == current.settings:
                return
            if wanted.modify_index not in (0, current.modify_index):
                raise Refused("ModifyIndex did not match existing")
            config = replace(wanted, settings=shown)
            if keeps:
                self._require_time_left(active, settings)
                table = self._state.roots
                rows = tuple(signing_with(root, settings) if root.active else root for root in table.rows)
                await self._write(rows, config, table.changed_at)
                _LOG.info("updated the CA configuration; the root is unchanged")
            else:
                await self._rotate(active, settings, config)

    def _require_time_left(self, active: CaRoot, settings: CaSettings) -> None:
        """Raise Refused if the outage tolerance is raised beyond the root's expiry, which ends every leaf."""
        if (
            settings.outage_s > active.outage_s
            and active.not_after_s < self._runtime.unix_time_s() + settings.required_s
        ):
            raise Refused(
                f"the service CA's certificate expires at {timestamp(active.not_after_s)}, too soon for this "
                f"{OUTAGE_TOLERANCE}. First {self._replacement_advice(active)}"
            )

    async def renew(self, *, self_signed: bool = False) -> None:
        """Rotate to a new, cross-signed root certificate, keeping the current CA configuration.

        Raises NoLeader while the CA has no root yet, and Refused if the operator has provided the root or its key.
        An external CA's intermediate certificate is replaced only with `self_signed`.
        """
        async with self._changing:
            active, settings = self._state.signing_root(), self._settings()
            if active is None:
                raise _not_ready()
            if settings.root_cert_pem or settings.private_key_pem:
                raise Refused("the service CA uses your own root: replace it with `mesh connect ca set-config`")
            if active.issuer_chain_pem and not self_signed:
                raise Refused(f"the service CA runs under your CA: {_NEW_INTERMEDIATE}")
            await self._rotate(active, settings, None)

    async def request_intermediate(self, subject: str, *, replaces: bool) -> str:
        """Generate a key as a pending root, and return a CSR for it.

        Raises Refused if the subject is invalid, or if a request is pending and `replaces` is false.
        """
        async with self._changing:
            table, name = self._state.roots, read_subject_name(subject)
            if self._state.signing_root() is None:
                raise _not_ready()
            if not replaces and any(root.is_pending for root in table.rows):
                raise Refused("a signing request is pending; import its certificate, or discard its key with -replace")
            changed_at = table.changed_at
            key = await self._new_key(replace(self._settings(), private_key_pem=""))
            now_s = self._runtime.unix_time_s()
            root = authority.create_root(
                key,
                cluster_id=table.cluster_id,
                serial_number=self._root_serial(),
                not_before_s=now_s - BACKDATE_S,
                not_after_s=now_s + REQUEST_LIFETIME_S,
                subject=name,
            )
            pending = replace(root, active=False, is_pending=True)
            await self._write(with_pending_root(table.rows, pending, now_s=now_s), None, changed_at)
            _LOG.info("generated a key for the service CA, and a request for an intermediate certificate")
            return signing_request(root)

    async def import_intermediate(self, chain_pem: str, proxies: Proxies | None) -> dict[str, str]:
        """Distribute the root for a signed chain, and activate it if all proxies trust it or `proxies` is None.

        Return the reason for each node that prevents the activation. Repeated calls are safe. Raises Refused if the
        chain is invalid or no request is pending.
        """
        async with self._changing:
            table, active, now_s = self._state.roots, self._state.signing_root(), self._runtime.unix_time_s()
            if active is None:
                raise _not_ready()
            requested = next((root for root in table.rows if root.is_pending), None)
            if requested is None:
                if has_chain(active, chain_pem):
                    return {}
                raise Refused("no signing request is pending; create one with `mesh connect ca csr`")
            leaf_s = self._settings().required_s
            root = root_under(chain_pem, requested, serial_number=self._root_serial(), leaf_s=leaf_s, now_s=now_s)
            if root is not requested:
                await self._write(with_pending_root(table.rows, root, now_s=now_s), None, table.changed_at)
            changed_at = table.changed_at
            # Once the active root has expired, no call works, and a restarted proxy cannot become ready.
            if proxies is not None and now_s < active.not_after_s:
                nodes = await proxies()
                waiting = proxies_lacking_root(nodes, root.root_id, signing=False)
                if now_s < root.not_before_s + BACKDATE_S + ROOT_LOADING_S:
                    waiting = {one.node: "its proxies may still be loading the new root" for one in nodes} | waiting
                if waiting:
                    return waiting
            settings = {name: value for name, value in table.config.settings.items() if name not in _OWN_ROOT}
            config = replace(table.config, settings=settings)
            root = signing_with(replace(root, active=True, is_pending=False, leaf_s_max=leaf_s), self._settings())
            await self._write(with_new_root(table.rows, root, now_s=self._runtime.unix_time_s()), config, changed_at)
            _LOG.info("the service CA has a new root %s, under an intermediate certificate", root.root_id)
            return {}

    async def retire_old_roots(self, proxies: Proxies | None) -> dict[str, str]:
        """Stop trusting the replaced roots, if no proxy needs them or `proxies` is None.

        Return the reason for each node that prevents this, or whose proxies still trust those roots. Raises Refused if
        a compromised node has certificates from the active root.
        """
        async with self._changing:
            table, active = self._state.roots, self._state.signing_root()
            if active is None:
                raise _not_ready()
            if exposed := [n for n, key in self._state.agent_tls.compromised.items() if key == active.signing_key_id]:
                raise Refused(
                    f"the compromised node {exposed[0]} has certificates from the active root, so its services can "
                    f"still call others. First {self._replacement_advice(active)}"
                )
            rows, changed_at = table.rows, table.changed_at
            kept = without_old_roots(rows)
            if len(kept) < len(rows):
                if proxies is not None and (
                    waiting := proxies_lacking_root(await proxies(), active.root_id, signing=True)
                ):
                    return waiting
                await self._write(kept, None, changed_at)
                _LOG.warning("%d old CA roots are no longer trusted, at an operator's request", len(rows) - len(kept))
            return (
                {}
                if proxies is None
                else proxies_trusting_other_roots(await proxies(), {root.root_id for root in kept})
            )

    def _replacement_advice(self, active: CaRoot) -> str:
        """Return the instruction for giving the CA a new key."""
        if active.issuer_chain_pem:
            return _NEW_INTERMEDIATE
        if self._settings().private_key_pem:
            return "replace your own root and its key with `mesh connect ca set-config`"
        return "rotate it with `mesh tls renew-secrets`"

    async def tend(self) -> None:
        """Periodically prune old roots and rotate a root that is close to expiry, until cancelled."""
        while True:
            try:
                async with self._changing:
                    await self._maintain_roots()
            except MeshError as error:
                _LOG.warning("CA root maintenance failed: %s; trying again in %.0f s", error, TEND_INTERVAL_S)
            await trio.sleep(TEND_INTERVAL_S)

    async def _maintain_roots(self) -> None:
        rows, now_s = self._state.roots.rows, self._runtime.unix_time_s()
        kept = without_expired(without_expired_roots(rows, now_s=now_s), now_s)
        kept = tuple(with_reduced_bound(root, self._settings(), now_s) for root in kept)
        kept = tuple(with_tolerance(root, self._settings()) for root in kept)
        if with_unmarked_expiry(self._state, kept, now_s) != rows:
            await self._write(kept, None, self._state.roots.changed_at)
        if len(kept) < len(rows):
            _LOG.info("removed %d old CA roots: all their leaf certificates have expired", len(rows) - len(kept))
        active, settings = self._state.signing_root(), self._settings()
        if active is None:
            return
        left_s = active.not_after_s - now_s
        if active.issuer_chain_pem:
            if left_s < OWN_ROOT_WARNING_S + settings.outage_s:
                text = "the service CA's intermediate certificate expires in %.0f days: %s"
                _LOG.warning(text, left_s / 86400, _NEW_INTERMEDIATE)
        elif settings.root_cert_pem:
            if left_s < OWN_ROOT_WARNING_S + settings.outage_s:
                text = "the operator's CA root expires in %.0f days: replace it with `mesh connect ca set-config`"
                _LOG.warning(text, left_s / 86400)
        elif left_s < TRUSTED_LEAF_LIVES * settings.leaf_s + settings.outage_s:
            await self._rotate(active, settings, None)

    async def _rotate(self, active: CaRoot, settings: CaSettings, config: CaConfig | None) -> None:
        table = self._state.roots
        changed_at = table.changed_at  # read before the slow key generation, to detect concurrent changes
        new = await self._new_root(settings, table.cluster_id)
        now_s = self._runtime.unix_time_s()
        forced = config is not None and config.force_without_cross_signing
        if not forced and now_s < active.not_after_s:
            new = cross_signed(new, active, serial_number=self._random_bits(), now_s=now_s)
        await self._write(with_new_root(table.rows, new, now_s=now_s), config, changed_at)
        _LOG.info(
            "the service CA has a new root %s; the old root %s stays trusted until its leaf certificates expire",
            new.root_id,
            active.root_id,
        )

    async def _write(self, roots: tuple[CaRoot, ...], config: CaConfig | None, changed_at: int) -> None:
        """Commit new CA roots, and also `config` unless it is None.

        Raises Refused if the stored roots have changed since the Raft index `changed_at`.
        """
        roots = with_unmarked_expiry(self._state, roots, self._runtime.unix_time_s())
        result = await self._apply(CaRootsSet(self._state.roots.cluster_id, roots, cas_index=changed_at, config=config))
        if not (isinstance(result, Applied) and result.ok):
            raise Refused(f"could not atomically update roots and config: {_reason(result)}")

    async def _new_root(self, settings: CaSettings, cluster_id: str) -> CaRoot:
        key = await self._new_key(settings)
        now_s = self._runtime.unix_time_s()
        if settings.root_cert_pem:
            root = adopt_root(
                settings.root_cert_pem, key, cluster_id=cluster_id, leaf_s=settings.required_s, now_s=now_s
            )
        else:
            root = authority.create_root(
                key,
                cluster_id=cluster_id,
                serial_number=self._root_serial(),
                not_before_s=now_s - BACKDATE_S,
                not_after_s=now_s + settings.root_s,
            )
        return replace(root, leaf_s_max=settings.longest_s, outage_s=settings.outage_s)

    async def _new_key(self, settings: CaSettings) -> SigningKey:
        active = self._state.signing_root()
        if settings.private_key_pem == OWN_KEY and active is not None:
            return authority.load_signing_key(active)
        if settings.private_key_pem:
            return read_own_key(settings.private_key_pem)
        if settings.key_type == "ec":
            return ec.generate_private_key(_CURVES[settings.key_bits])
        # Abandon the thread on cancellation, so that a leader that steps down does not wait for key generation.
        return await trio.to_thread.run_sync(rsa.generate_private_key, 65537, settings.key_bits, abandon_on_cancel=True)

    async def sign(
        self,
        csr_der: bytes,
        namespace: str = "",
        service_account: str = "",
        dns_names: tuple[str, ...] = (),
        *,
        extends: bool = False,
    ) -> IssuedLeaf:
        """Sign a leaf certificate for a service or agent of this datacenter, backdated by one minute.

        The certificate states `namespace`, `service_account` and `dns_names`, which the caller must have authorized.
        With `extends`, its lifetime includes the outage tolerance.

        Raises Refused for an invalid CSR (see `mesh.ca.authority.sign_csr`), LimitExceeded above the configured rate,
        and NoLeader while there is no root.
        """
        root, key = await self._signer()
        settings, now_s = self._settings(), self._runtime.unix_time_s()
        issued = authority.sign_csr(
            root,
            key,
            csr_der,
            datacenter=self._datacenter,
            serial_number=self._random_bits(),
            not_before_s=now_s - BACKDATE_S,
            not_after_s=now_s + settings.leaf_s + (root.outage_s if extends else 0.0),
            namespace=namespace,
            service_account=service_account,
            dns_names=dns_names,
        )
        extension_s = max(0.0, issued.valid_before_s - int(now_s + settings.leaf_s))  # the root may expire first
        return replace(issued, outage_s=root.outage_s, extension_s=extension_s)

    async def sign_user(self, csr_der: bytes, token: AclToken | None) -> IssuedLeaf:
        """Sign a certificate for the user of an ACL token. Raise PermissionDenied if it has none, or like `sign`."""
        if token is None or token.user is None or 0 < token.expires_at_s <= self._runtime.unix_time_s():
            raise PermissionDenied("Permission denied: the ACL token is not that of a user's current login")
        await self._user_turns.take(USER_CSRS_PER_S)
        root, key = await self._signer()
        now_s = self._runtime.unix_time_s()
        validity = now_s - BACKDATE_S, now_s + USER_LEAF_S
        return authority.sign_user_csr(
            root,
            key,
            csr_der,
            token.user,
            accessor=token.accessor,
            serial_number=self._random_bits(),
            validity=validity,
        )

    async def _signer(self) -> tuple[CaRoot, SigningKey]:
        """Wait for the rate limit, and return the active root and its key."""
        await self._turns.take(self._settings().csr_per_second)
        root = self._state.signing_root()
        if root is None:
            raise _not_ready()
        if self._loaded is None or self._loaded[0] is not root:
            self._loaded = (root, authority.load_signing_key(root))
        return self._loaded

    def _settings(self) -> CaSettings:
        config = self._state.roots.config
        if self._read is None or self._read[0] is not config:
            self._read = (config, read_settings(config.settings))
        return self._read[1]

    def _root_serial(self) -> int:
        return (self._random_bits() & ((1 << 62) - 1)) + 1

    def _random_bits(self) -> int:
        """Return a positive integer with 122 random bits, for use as a certificate's serial number."""
        return int(self._runtime.new_uuid().replace("-", ""), 16)


def _not_ready() -> NoLeader:
    return NoLeader("the certificate authority is not ready yet: its root is being created")


def _reason(result: CommandResult) -> str:
    return result.reason if isinstance(result, Rejected) else "the roots were modified concurrently"
