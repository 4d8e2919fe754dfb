"""The leader's duty of obtaining and renewing certificates. Each step is committed to Raft before the next begins."""

import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Final

import trio
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from agent.server.state.watches import Watches
from mesh.ca.key_pairs import timestamp, validity_s
from mesh.errors import MeshError, Refused
from mesh.gateways.acme import schedule
from mesh.gateways.acme.challenges import Confirmations, challenges_of, confirmations
from mesh.gateways.acme.history import (
    history_after,
    history_document,
    history_for,
    history_in,
    is_history,
    limited_order,
)
from mesh.gateways.acme.orders import ACCOUNT, ORDER, Order, issued_chain, issued_secret, order_document, order_key
from mesh.gateways.acme.requests import REQUEST_KINDS, Request, Unfulfillable, requests_of
from mesh.gateways.acme.schedule import Action, Failed, Issued, OrderBegun, OrderPlaced, Outcome
from mesh.gateways.certificates import entry_key
from mesh.gateways.reports import CHECK_NAME
from mesh.model.catalog import EDGE_KINDS
from mesh.model.command import Command, CommandResult, EntriesApply, Rejected
from mesh.model.config_entry import RESOURCE
from mesh.resources.cert_manager import KeyType
from mesh.resources.document import Document, document_of, entry_of
from mesh.state.store import Store
from mesh.state.watch import config_kind_key

if TYPE_CHECKING:
    from agent.server.acme.client import Account

_LOG = logging.getLogger("mesh.acme")

STEP_S_MAX: Final = 120.0  # an order for 100 names takes 200 requests
LOOK_S_MAX: Final = 60.0  # steps are due at Unix times, and that clock can jump
COALESCE_S: Final = 0.1  # limits the work while resources change in a stream
WRITE_RETRY_S: Final = 10.0
NOT_INSTALLED: Final = (
    "the leader lacks the Python package `acme`; install it into Mesh's environment on every server, "
    "for example with `/opt/mesh/bin/pip install 'acme>=5'`"
)

_PREFIXES: Final = tuple(f"{kind}/" for kind in (*REQUEST_KINDS, ORDER))
_THREADS: Final = trio.CapacityLimiter(8)


class CertificateIssuing:
    """The driver of all orders. Each account performs one step at a time, so a slow CA delays no other."""

    def __init__(
        self,
        store: Store,
        watches: Watches,
        apply: Callable[[Command], Awaitable[CommandResult]],
        unix_time_s: Callable[[], float],
    ) -> None:
        self._store = store
        self._watches = watches
        self._apply = apply
        self._unix_time_s = unix_time_s
        self._accounts: dict[str, Account] = {}  # by private key
        self._running: dict[str, Request] = {}  # by account
        self._logged: set[Unfulfillable] = set()
        self._gateways = Confirmations()
        self._changed = trio.Event()

    async def run(self) -> None:
        """Perform the steps that are due, until cancelled."""
        while True:
            try:
                await self._run()
            except Exception:  # the cluster does not depend on this duty, and every new leader would stop too
                _LOG.exception("ordering certificates crashed; starting again in %g s", LOOK_S_MAX)
                self._running.clear()
                await trio.sleep(LOOK_S_MAX)

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                self._changed = trio.Event()
                unregister = self._watches.tell((config_kind_key(RESOURCE),), self._changed.set)
                try:
                    with trio.move_on_after(await self._start_due_steps(nursery)):
                        await self._changed.wait()
                finally:
                    if unregister is not None:
                        unregister()
                await trio.sleep(COALESCE_S)

    async def _start_due_steps(self, nursery: trio.Nursery) -> float:
        """Start the steps that are due, and return the seconds until the next one is."""
        entries = [one for one in self._store.config.of_kind(RESOURCE) if one.name.startswith(_PREFIXES)]
        documents = [document_of(one) for one in sorted(entries, key=lambda one: (one.create_index, one.name))]
        found = requests_of(documents)
        self._log_unfulfillable({one for one in found if isinstance(one, Unfulfillable)})
        requests = [one for one in found if isinstance(one, Request)]
        challenges, now_s = challenges_of(documents), self._unix_time_s()
        outputs = self._gateway_outputs() if challenges else ()
        gateways = self._gateways = confirmations(challenges, outputs, self._gateways, now_s)
        steps = [(schedule.next_step(one, *self._state(one), gateways, now_s), one) for one in requests]
        wait_s = min([LOOK_S_MAX, *(step.at_s - now_s for step, _ in steps if step.at_s > now_s)])
        for action, request in schedule.due_steps(steps, now_s):
            if request.account not in self._running and not self._is_running(request):
                self._running[request.account] = request
                nursery.start_soon(self._run_step, action, request)
        wanted = {order_key(one.secret) for one in requests}
        wanted.update(one.key for one in documents if is_history(one.key) and history_in(one).expires_at_s > now_s)
        if unwanted := tuple((RESOURCE, one.key) for one in documents if one.kind == ORDER and one.key not in wanted):
            try:
                await self._apply(EntriesApply(deleted=unwanted))
            except MeshError as error:
                _LOG.debug("removing the orders of deleted certificates: %s", error)
        return wait_s

    def _is_running(self, request: Request) -> bool:
        return any(one.secret == request.secret for one in self._running.values())

    def _log_unfulfillable(self, found: set[Unfulfillable]) -> None:
        for one in found - self._logged:
            _LOG.warning("%s: %s: %s", one.source, one.reason, one.message)
        self._logged = found

    def _gateway_outputs(self) -> Iterator[tuple[str, str]]:
        """Yield the service and the check output of each gateway instance that is not critical."""
        catalog = self._store.catalog
        for (node, service_id), service in catalog.services.items():
            if service.kind in EDGE_KINDS:
                checks = (*catalog.checks_of(node, ""), *catalog.checks_of(node, service_id))
                if all(one.status != "critical" for one in checks):
                    yield from ((service.service, one.output) for one in checks if one.name == CHECK_NAME)

    def _document(self, key: str) -> Document | None:
        entry = self._store.config.with_key(RESOURCE, key)
        return None if entry is None else document_of(entry)

    def _state(self, request: Request) -> tuple[Order, str]:
        """Return a request's order, and the certificate that it has."""
        secret = self._document(entry_key(request.secret)[1])
        return limited_order(request, self._document), issued_chain(request, secret)

    async def _run_step(self, action: Action, request: Request) -> None:
        try:
            order, chain_pem = self._state(request)
            outcome = await self._perform(action, request, order, chain_pem)
            now_s = self._unix_time_s()
            outcome = schedule.check_outcome(request, order, outcome, now_s)
            updated = schedule.after(order, outcome, now_s)
            written = [order_document(request.secret, updated)]
            history = history_for(request, self._document)
            if (extended := history_after(history, outcome, updated, now_s, is_renewal=bool(chain_pem))) != history:
                written.append(history_document(request, extended))
            if isinstance(outcome, Issued):
                former = self._document(entry_key(request.secret)[1])
                written.append(issued_secret(request, outcome.chain_pem, order.key, former))
            await self._write(*written)
            _log(request, action, outcome, updated)
        except MeshError as error:
            _LOG.warning("%s: cannot store the state of its order, trying again: %s", request.source, error)
            await trio.sleep(WRITE_RETRY_S)
        finally:
            del self._running[request.account]
            self._changed.set()

    async def _write(self, *documents: Document) -> None:
        result = await self._apply(EntriesApply(tuple(map(entry_of, documents))))
        if isinstance(result, Rejected):
            raise Refused(result.reason)

    async def _perform(self, action: Action, request: Request, order: Order, chain_pem: str) -> Outcome:
        if action == "begin":
            key_type = request.certificate.key_type
            return OrderBegun(await trio.to_thread.run_sync(new_key_pem, key_type, abandon_on_cancel=True))
        key_pem = await self._account_key(request)

        def perform() -> Outcome:
            try:
                from agent.server.acme.client import Account
            except ImportError:
                return Failed("AcmeNotInstalled", NOT_INSTALLED)
            if key_pem not in self._accounts:
                self._accounts[key_pem] = Account(key_pem)
            return self._accounts[key_pem].perform(action, request, order, chain_pem, STEP_S_MAX)

        with trio.move_on_after(STEP_S_MAX):
            return await trio.to_thread.run_sync(perform, abandon_on_cancel=True, limiter=_THREADS)
        return Failed("DirectoryUnavailable", f"{request.issuer.directory}: no result within {STEP_S_MAX:g} s")

    async def _account_key(self, request: Request) -> str:
        """Return the key of the request's account. A new key is stored before the CA sees it."""
        account = self._document(Document(ACCOUNT, request.account).key)
        if account is None:
            account = Document(ACCOUNT, request.account, spec={"key": new_key_pem("ECDSA-256")})
            await self._write(account)
        return str(account.spec["key"])


def _log(request: Request, action: Action, outcome: Outcome, order: Order) -> None:
    subject = f"{request.source} ({', '.join(request.certificate.names)})"
    if isinstance(outcome, Failed) and action == "ask_suggestion":
        _LOG.info("%s: the CA suggested no renewal time: %s", subject, outcome.message)
    elif isinstance(outcome, Failed):
        retry = timestamp(order.retry_at_s)
        _LOG.warning("%s: %s: %s; the next attempt is at %s", subject, outcome.reason, outcome.message, retry)
    elif isinstance(outcome, OrderPlaced):
        _LOG.info("%s: ordered a certificate from %s", subject, request.issuer.directory)
    elif isinstance(outcome, Issued):
        until = timestamp(validity_s(outcome.chain_pem)[1])
        _LOG.info("%s: stored a certificate in %s, valid until %s", subject, request.secret, until)


def new_key_pem(key_type: KeyType) -> str:
    """Generate a private key. An RSA key takes up to seconds."""
    algorithm, _, bits = key_type.partition("-")
    key = (
        rsa.generate_private_key(65537, int(bits))
        if algorithm == "RSA"
        else ec.generate_private_key(ec.SECP384R1() if bits == "384" else ec.SECP256R1())
    )
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
