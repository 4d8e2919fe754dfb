"""The certificate that this agent uses for RPC with servers, and the CA roots that it trusts.

This module requests, stores and renews the certificate. A server that has the agent CA's key signs its own certificate.
Other agents request one from a server and must present credentials.
"""

import hmac
import logging
import random
import ssl
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from agent.common.rpc.calls import JoinCall, JoinResponse
from agent.common.rpc.port_tls import PortTls, Shown
from agent.system.files import replace_file
from agent.system.tasks.backoff import Backoff
from mesh.ca import agents
from mesh.ca.admission import approval_command
from mesh.ca.agents import proof
from mesh.ca.parsing import converting_errors
from mesh.errors import Code, MeshError, NoLeader, Refused
from mesh.model.security.agent_tls import AgentRole, AgentRoot, AgentTrust
from mesh.wire import encode

_LOG = logging.getLogger("mesh.ca")

RETRY_S_MIN, RETRY_S_MAX = 0.2, 5.0  # a rebuilt host retries until gossip marks its old instance as gone
LOOK_S = 3600.0  # interval between checks of the certificate's age
FILE = "agent-identity.json"

JoinSender = Callable[[JoinCall], Awaitable[JoinResponse]]


class SavedIdentity(msgspec.Struct, frozen=True):
    """The contents of `agent-identity.json` (mode 0600): the agent's private key, certificate and trusted roots.

    On servers, the field `authority` holds the agent CA's root and key, so that a cluster can start even if all
    certificates have expired. The field `seeds` holds the servers' gossip addresses if this agent joined with a join
    token, or their RPC addresses if it `is_linked`. `token_id` names a join token that has no further use.
    """

    key_pem: str
    chain_pem: str = ""
    trust: AgentTrust = AgentTrust()
    vouched: tuple[str, ...] = ()
    authority: AgentRoot | None = None
    seeds: tuple[str, ...] = ()
    is_linked: bool = False
    token_id: str = ""

    def __repr__(self) -> str:  # omits the key
        return f"SavedIdentity(is_certified={bool(self.chain_pem)})"


def load_identity(folder: Path | None) -> SavedIdentity:
    """Load the agent's private key and certificate from the identity file in `folder`.

    If the file is missing or unusable, return an identity with a new key and no certificate.
    """
    path = None if folder is None else folder / FILE
    try:
        if path is not None:
            saved = msgspec.json.decode(path.read_bytes(), type=SavedIdentity)
            _require_intact(saved)
            return saved
    except FileNotFoundError:
        pass
    except (OSError, msgspec.MsgspecError, Refused) as error:
        _LOG.error("cannot read the identity file %s (%s); requesting a certificate with a new key", path, error)
    return SavedIdentity(agents.key_pem(agents.new_key()))


def _require_intact(saved: SavedIdentity) -> None:
    key, trust = agents.load_key(saved.key_pem), saved.trust
    with converting_errors("a certificate is damaged", Refused):
        for pem in (*trust.roots, *(root for other in trust.datacenters.values() for root in other.roots)):
            is_own = agents.ROOT_NAME.encode() in ssl.PEM_cert_to_DER_cert(pem)  # an operator's may be an intermediate
            if is_own and not agents.is_signed_by(agents.load_pem(pem), (pem,)):
                raise Refused("a root certificate has an invalid signature")
        if saved.chain_pem and agents.load_pem(saved.chain_pem).public_key() != key.public_key():
            raise Refused("the certificate is for another key")


def save_identity(folder: Path, identity: SavedIdentity) -> None:
    """Replace the identity file atomically and fsync it. Raises OSError."""
    replace_file(folder / FILE, msgspec.json.encode(identity))


def first_shown(saved: SavedIdentity, node: str, now_s: float) -> Shown:
    """Return the certificate to present at startup: the saved one, or else a self-signed one."""
    if saved.chain_pem:
        return Shown(saved.chain_pem, saved.key_pem, is_certified=True)
    key = agents.load_key(saved.key_pem)
    return Shown(agents.self_signed(key, node, serial_number=1, now_s=now_s), saved.key_pem, is_certified=False)


class TrustSource(Protocol):
    """The interface through which an agent gets its certificate and trust settings (CA roots and revocations)."""

    def authority(self) -> AgentRoot | None:
        """Return the agent CA's active root certificate with its private key, or None if this agent lacks the key."""
        ...

    async def next(self, known: AgentTrust, until: float) -> AgentTrust | None:
        """Wait for trust settings (CA roots and revocations) that are newer than `known`, and return them.

        Return None if the deadline `until` passes first.
        """
        ...

    async def ready(self) -> None:
        """Wait until a CA is available to sign a certificate."""
        ...

    async def join(self, call: JoinCall) -> JoinResponse:
        """Request a certificate from a server."""
        ...


class AgentCertificate:
    """A task that renews this agent's RPC certificate and keeps its trusted CA roots and revocations up to date."""

    def __init__(
        self,
        port: PortTls,
        source: TrustSource,
        saved: SavedIdentity,
        *,
        node: str,
        role: AgentRole,
        datacenter: str,
        folder: Path | None,
        unix_time_s: Callable[[], float],
        rng: random.Random,
        gossip_keys: Callable[[], Sequence[bytes]],
        tell: Callable[[], None],
        on_failure: Callable[[], None],
    ) -> None:
        """Create the task. `tell` is called whenever the agent obtains a certificate, and `on_failure` if it cannot."""
        self._on_failure = on_failure
        self._port = port
        self._source = source
        self._saved = saved
        self._node = node
        self._role: AgentRole = role
        self._datacenter = datacenter
        self._folder = folder
        self._unix_time_s = unix_time_s
        self._rng = rng
        self._gossip_keys = gossip_keys
        self._notify = tell
        self.is_withdrawn = False
        """True if a renewal was denied because this node is revoked or replaced."""
        self.approval_command = ""
        """The command that admits this agent, while it waits for that."""
        self.pin = agents.pin_of(agents.load_request(agents.request(agents.load_key(saved.key_pem), node)))
        """The fingerprint of this agent's public key."""
        self._stored = saved if saved.chain_pem else None
        self._round = trio.CancelScope()
        self._has_update = trio.Event()
        self._was_denied = self._lacked_leader = False

    @property
    def is_denied_admission(self) -> bool:
        """True if this agent has no certificate, because a server has denied its request."""
        return self._was_denied and not self._port.shown.is_certified

    @property
    def is_kept_waiting(self) -> bool:
        """True if this agent has no certificate, although a server of a cluster has responded to its request."""
        return (self._was_denied or self._lacked_leader) and not self._port.shown.is_certified

    async def run(self) -> None:
        """Obtain and renew this agent's certificate, and save each change to disk, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_saved)
            await self._keep_valid()

    async def _keep_valid(self) -> None:
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX, self._rng)
        if self._port.shown.is_certified:
            self._notify()
        while True:
            try:
                with trio.CancelScope() as self._round:
                    if self._needs_certificate():
                        await self._certify()
                    self._has_update.set()
                    trust = await self._source.next(self._port.trust, trio.current_time() + LOOK_S)
                    if trust is not None:
                        self._port.change(trust=trust)
                backoff.reset()
            except MeshError as error:
                pause_s = backoff.fail()
                self.is_withdrawn |= error.code == Code.NODE_REPLACED
                if self._needs_certificate():
                    self._on_failure()
                level = logging.ERROR if isinstance(error, Refused) and backoff.failures in (1, 10) else logging.DEBUG
                _LOG.log(level, "this agent has no valid certificate for the cluster: %s", error)
                await trio.sleep(pause_s)

    def _needs_certificate(self) -> bool:
        """Return whether the certificate is missing, due for renewal, or not signed by the active root."""
        shown, trust = self._port.shown, self._port.trust
        if self._port.given.shown is not None:
            return False  # the operator manages the certificate
        if not shown.is_certified:
            return True
        certificate = agents.load_pem(shown.chain_pem)
        begin_s, end_s = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
        is_old = self._unix_time_s() > begin_s + agents.RENEWAL_SHARE * (end_s - begin_s)
        return is_old or not agents.is_signed_by(certificate, trust.roots[:1])

    async def _certify(self) -> None:
        self._port.renew_contexts()
        await self._source.ready()
        self._port.renew_contexts()  # the wait may have outlasted the certificate
        authority = self._source.authority()
        if authority is not None:
            trust = await self._source.next(self._port.trust, trio.current_time()) or self._port.trust
            admitted_at_s = self._admitted_at_s()
            if admitted_at_s <= trust.revoked.get(self._node, -1.0):
                raise Refused(f"{self._node} was revoked: it can rejoin only with a join token")
            chain_pem = agents.sign(
                authority,
                agents.load_request(agents.request(agents.load_key(self._saved.key_pem), self._node)),
                self._role,
                node=self._node,
                datacenter=self._datacenter,
                cluster_id=trust.cluster_id,
                serial_number=self._rng.getrandbits(120) | 1,
                now_s=self._unix_time_s(),
                admitted_at_s=admitted_at_s,
            )
        else:
            chain_pem, trust = await self._request_certificate(self._source.join)
        self._use(chain_pem, trust)

    def _use(self, chain_pem: str, trust: AgentTrust) -> None:
        self.is_withdrawn, self.approval_command = False, ""
        self._port.change(shown=Shown(chain_pem, self._saved.key_pem, is_certified=True), trust=trust)
        self._notify()
        self._has_update.set()
        _LOG.info("this agent has obtained a new certificate from the cluster's CA")

    async def obtain(self, send: JoinSender, *, voucher: bytes = b"", is_move: bool = False) -> None:
        """Request a certificate from a server that gossip may not list. With `is_move`, it is another cluster's.

        Raises MeshError, and then keeps the current certificate.
        """
        try:
            chain_pem, trust = await self._request_certificate(send, voucher=voucher, is_move=is_move)
        except Refused as error:
            self.is_withdrawn |= error.code == Code.NODE_REPLACED
            raise
        if is_move:
            self._port.vouched.clear()
            self._saved = msgspec.structs.replace(self._saved, seeds=self._saved.seeds if self._saved.is_linked else ())
        self._use(chain_pem, trust)
        self._round.cancel()

    def offer_trust(self, trust: AgentTrust) -> None:
        """Use the settings of a verified server, if they are newer or if a restore has changed the cluster's ID."""
        known = self._port.trust
        if trust.roots and (trust.index > known.index or trust.cluster_id != known.cluster_id):
            self._port.change(trust=trust)
            self._round.cancel()

    def _admitted_at_s(self) -> float:
        shown = self._port.shown
        if not shown.is_certified:
            return 0.0
        return agents.read_agent(agents.load_pem(shown.chain_pem).public_bytes(agents.DER)).member_since_s

    async def _request_certificate(
        self, send: JoinSender, *, voucher: bytes = b"", is_move: bool = False
    ) -> tuple[str, AgentTrust]:
        """Request a certificate from a server, and return it with the cluster's CA roots and revocations.

        Raises Refused if the request is denied or the server cannot be authenticated, and an RPC error if the call
        fails.
        """
        keys, csr_der = self._gossip_keys(), agents.request(agents.load_key(self._saved.key_pem), self._node)
        call = JoinCall(
            csr_der,
            self._node,
            self._role,
            certificate_pem=self._port.shown.chain_pem if self._port.shown.is_certified and not is_move else "",
            key_proof=proof(keys[0], "join", csr_der) if keys else b"",
            voucher=voucher,
        )
        try:
            response = await send(call)
        except Refused as error:
            self._was_denied = True
            is_waiting = error.code == Code.NEEDS_APPROVAL
            self.approval_command = approval_command(self._node, self._role, self.pin) if is_waiting else ""
            self._has_update.set()
            raise
        except NoLeader:
            self._lacked_leader = True
            raise
        # Only a generated key is lost with its cluster. The next one must prove the operator's.
        known = self._port.trust.has_generated_key if is_move else bool(self._port.trust.roots)
        proven = any(
            hmac.compare_digest(proof(key, "trust", csr_der + encode(response.trust.roots)), response.proof)
            for key in keys
        )
        if keys and not known and not proven:
            raise Refused("the server that answered does not have this cluster's gossip key")
        if response.notice:
            _LOG.warning("%s", response.notice)
        return response.certificate_pem, response.trust

    async def _keep_saved(self) -> None:
        """Write the agent's certificate, CA roots and revocations to disk whenever they change, until cancelled.

        This is a separate task, so that a slow disk cannot delay a revocation.
        """
        while True:
            await self._has_update.wait()
            self._has_update = trio.Event()
            level = logging.WARNING
            while not await self._save(level):
                level = logging.DEBUG
                await trio.sleep(RETRY_S_MAX)

    async def _save(self, level: int) -> bool:
        """Return False if the write fails, and log that at `level`."""
        port = self._port
        if self._folder is None or port.given.shown is not None:
            return True
        if not port.shown.is_certified and not self.approval_command:  # an approval names the key, so that must last
            return True
        wanted = SavedIdentity(
            port.shown.key_pem,
            port.shown.chain_pem if port.shown.is_certified else "",
            port.trust,
            tuple(sorted(port.vouched)),
            self._source.authority(),
            self._saved.seeds,
            self._saved.is_linked,
            self._saved.token_id,
        )
        if wanted == self._stored:
            return True
        try:
            await trio.to_thread.run_sync(save_identity, self._folder, wanted)
            self._stored = wanted
        except OSError as error:
            _LOG.log(level, "cannot save this agent's certificate to %s; retrying: %s", self._folder / FILE, error)
            return False
        return True
