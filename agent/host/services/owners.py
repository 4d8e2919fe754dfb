"""The current owner of each proxy of this agent.

A takeover is stored apart from the registration. It therefore also applies to services from configuration files, and
survives a reload or a repeated registration. It ends when the proxy is deregistered.

The agent also stores which external proxies have had an Envoy, because that keeps serving while the agent restarts.
"""

import logging
from collections.abc import Callable
from pathlib import Path

import msgspec
import trio

from agent.host.services.local_files import FileChange, LocalFiles
from agent.host.services.local_state import LocalState, unknown_service
from agent.system.tasks.subscribers import Subscribers
from mesh.acl.authorizer import AclAuthorizer
from mesh.acl.owners import name_of
from mesh.errors import InvalidRequest, PermissionDenied, StorageFailed
from mesh.model.catalog import SIDECAR_KIND, Service
from mesh.model.owners import OWNER, Owner, is_pinned_by_nomad_job, registered_owner
from mesh.names import fold

_LOG = logging.getLogger("mesh.local_state")

_Takeovers = dict[str, tuple[str, str]]  # by folded proxy ID: the service and the kind of the proxy that was taken over


def _identity(service: Service | None) -> tuple[str, str] | None:
    return None if service is None else (name_of(service), service.kind)


class ProxyOwners:
    """The owners that the registrations specify, and the takeovers that override them."""

    def __init__(self, state: LocalState, data_dir: Path | None) -> None:
        self.restored: tuple[Service, ...] = ()  # the external proxies at startup, which may be serving traffic
        self._state = state
        self._files = LocalFiles(data_dir)
        self._path = (data_dir or Path()) / "takeovers.json"
        self._served_path = self._path.with_name("served-proxies.json")
        self._is_stored = data_dir is not None
        self._takeovers: _Takeovers = {}
        self._external: set[str] = set()  # folded IDs
        self._served: set[str] = set()  # those of them that have had an Envoy
        self._changed = state.track()
        self._subscribers = Subscribers[[Service]]()
        self._unsaved = trio.Event()
        self._lock = trio.Lock()
        state.subscribe(self._update)

    @property
    def has_external(self) -> bool:
        """True if an external process runs any proxy."""
        return bool(self._external)

    def is_external(self, proxy_id: str) -> bool:
        """Return whether the proxy is registered, and an external process runs it."""
        return fold(proxy_id) in self._external

    def was_served(self, proxy_id: str) -> bool:
        """Return whether an Envoy has connected for the proxy since it became external."""
        return fold(proxy_id) in self._served

    def mark_served(self, proxy_id: str) -> None:
        """Record that an Envoy is connected for a proxy."""
        if self.is_external(proxy_id) and not self.was_served(proxy_id):
            self._served.add(fold(proxy_id))
            self._unsaved.set()

    def subscribe(self, callback: Callable[[Service], None]) -> Callable[[], None]:
        """Register a callback for each proxy whose owner changes. Return a function that removes it."""
        return self._subscribers.add(callback)

    async def restore(self) -> None:
        """Load the stored takeovers, once all services are registered. Raises StorageFailed."""
        self._takeovers = await self._load(self._path, _Takeovers, "the workers run the proxies that it lists") or {}
        self._update(*self._takeovers)
        served = await self._load(self._served_path, set[str], "gateways are critical until their Envoy reconnects")
        self._served = (served or set()) & self._external
        self.restored = tuple(one for one in self._state.services() if self.is_external(one.service_id))
        for service in self.restored:
            _LOG.info("the proxy %s is external: it needs an Envoy, and the workers do not run it", service.service_id)

    async def _load[T](self, path: Path, kind: type[T], if_invalid: str) -> T | None:
        try:
            return msgspec.json.decode(await trio.Path(path).read_bytes(), type=kind) if self._is_stored else None
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StorageFailed(f"{path}: cannot read the owners of the proxies: {error.strerror}") from error
        except (msgspec.DecodeError, ValueError) as error:
            _LOG.error("the file %s is invalid, so %s: %s", path, if_invalid, error)
            return None

    async def assign(self, proxy_id: str, owner: Owner, authorizer: AclAuthorizer, token: str) -> bool:
        """Take a proxy over from the workers, or give it back. `token` is the secret of the caller's ACL token.

        Return whether the owner has changed. Raises NotFound, PermissionDenied, InvalidRequest or StorageFailed.
        """
        async with self._lock:
            service = self._state.service(proxy_id)
            if service is None:
                raise unknown_service(proxy_id)
            authorizer.require("service", "write", service.service if service.proxy is None else name_of(service))
            if service.proxy is None:
                raise InvalidRequest(f"the service {proxy_id} is neither a sidecar nor a gateway")
            if self.is_external(proxy_id) == (owner == "external"):
                return False
            if registered_owner(service) == "external":
                raise InvalidRequest(
                    f"the proxy {proxy_id} is external by its registration; for the built-in proxy, register it again "
                    f'with Proxy.Config.{OWNER} = "worker"'
                )
            if owner == "external" and is_pinned_by_nomad_job(service):
                raise InvalidRequest(
                    f'the job of the proxy {proxy_id} sets {OWNER} = "worker"; remove that to run Envoy'
                )
            key, taken = fold(proxy_id), {}
            if owner == "external":
                self._require_keys(service, authorizer, token)
                taken = {key: (name_of(service), service.kind)}
            await self._save({one: kept for one, kept in self._takeovers.items() if one != key} | taken)
            self._takeovers.pop(key, None)
            self._takeovers.update(taken)
            self._update(key)
        _LOG.info("the owner of the proxy %s is now: %s", service.service_id, owner)
        return True

    def _require_keys(self, service: Service, authorizer: AclAuthorizer, token: str) -> None:
        """Deny a takeover that would reveal keys which the agent obtained with the permissions of another token."""
        tenant = self._state.tenants.get(fold(service.service_id))
        if service.kind == SIDECAR_KIND and not (tenant and tenant.has_namespace):
            return
        is_registrant = self._state.tokens.is_registrant(service.service_id, token)
        if not (is_registrant or authorizer.allows_all("service", "write")):
            raise PermissionDenied(
                f"Permission denied: to take over {service.service_id}, use the token that registered it, or one with "
                "service:write on all services"
            )

    def _update(self, *keys: str) -> None:
        """Determine the owners of these proxies and of those whose registrations have changed."""
        changed = (*keys, *self._changed)
        self._changed.clear()
        for key in changed:
            service = self._state.service(key)
            if key in self._takeovers and self._takeovers[key] != _identity(service):
                del self._takeovers[key]
                self._unsaved.set()
            is_external = service is not None and (key in self._takeovers or registered_owner(service) == "external")
            if not is_external and key in self._served:
                self._served.remove(key)
                self._unsaved.set()
            if is_external != (key in self._external):
                self._external ^= {key}
                if service is not None:
                    self._subscribers.tell(service)

    async def _save(self, takeovers: _Takeovers) -> None:
        await self._files.apply([FileChange(self._path, msgspec.json.encode(takeovers) if takeovers else None)])

    async def run(self) -> None:
        """Store the changes that no request waits for, until cancelled. Raises StorageFailed."""
        while True:
            await self._unsaved.wait()
            async with self._lock:
                takeovers, served = dict(self._takeovers), set(self._served)
                await self._save(takeovers)
                await self._files.apply(
                    [FileChange(self._served_path, msgspec.json.encode(served) if served else None)]
                )
                if (takeovers, served) == (self._takeovers, self._served):
                    self._unsaved = trio.Event()
