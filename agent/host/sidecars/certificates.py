"""The leaf certificates of this agent's sidecars, which are renewed for as long as a sidecar needs them."""

import logging
from collections.abc import Callable, Iterator

from agent.cluster.ca.declarations import LeafKey
from agent.cluster.ca.leaves import Leaf, LeafManager
from mesh.errors import LimitExceeded, MeshError

_LOG = logging.getLogger("mesh.sidecars")


class SidecarCertificates:
    """The assignment of leaves to sidecars, by proxy ID. Sidecars with the same `LeafKey` share a leaf."""

    def __init__(self, leaves: LeafManager) -> None:
        self._leaves = leaves
        self._keys: dict[str, LeafKey] = {}
        self._users: dict[str, dict[LeafKey, set[str]]] = {}  # proxy IDs, by service and leaf
        self._holds: dict[LeafKey, Callable[[], None]] = {}
        self._unsettled: dict[LeafKey, None] = {}  # leaves that may have gained their first user or lost their last
        self._last: dict[LeafKey, Leaf] = {}  # also after expiry: a worker keeps what it has
        self._served: dict[str, tuple[str, Leaf]] = {}  # by proxy ID, the service and leaf that `leaf` last returned
        self._unassigned: set[str] = set()  # sidecars that may be gone at the next `settle`

    def assign(self, proxy_id: str, key: LeafKey | None) -> None:
        """Set the leaf that a sidecar needs, or None if the sidecar is gone. This takes effect in `settle`."""
        former = self._keys.pop(proxy_id, None)
        if former is not None:
            users = self._users[former.service]
            users[former].remove(proxy_id)
            if not users[former]:
                del users[former]
            if not users:
                del self._users[former.service]
            self._unsettled[former] = None
            self._unassigned.add(proxy_id)
        if key is not None:
            self._keys[proxy_id] = key
            self._users.setdefault(key.service, {}).setdefault(key, set()).add(proxy_id)
            self._unsettled[key] = None

    def settle(self) -> None:
        """Hold the leaves that sidecars need, and release the others."""
        for proxy_id in self._unassigned:
            if proxy_id not in self._keys:
                self._served.pop(proxy_id, None)
        self._unassigned.clear()
        for key in tuple(self._unsettled):
            if key not in self._users.get(key.service, ()):
                release = self._holds.pop(key, None)
                if release is not None:
                    release()
                self._last.pop(key, None)
            elif key not in self._holds:
                try:
                    self._holds[key] = self._leaves.hold(*key)
                except LimitExceeded as error:
                    _LOG.error("cannot run the sidecar of service %s: %s", key.service, error)
                    continue  # there may be room later
            del self._unsettled[key]

    def clear(self) -> None:
        """Forget all sidecars and release their leaves."""
        for proxy_id in tuple(self._keys):
            self.assign(proxy_id, None)
        self.settle()

    def sidecars_of(self, service: str) -> Iterator[str]:
        """Yield the proxy IDs of the service's sidecars."""
        for users in self._users.get(service, {}).values():
            yield from users

    @property
    def is_complete(self) -> bool:
        """True if every leaf has been issued or denied."""
        return all(self._leaf(key) is not None or self._leaves.refusal(*key) is not None for key in self._holds)

    def leaf(self, proxy_id: str) -> Leaf | None:
        """Return the sidecar's latest leaf, even if it has expired, or None if it never had one.

        After a change of namespace or token, that is the previous leaf until the new one is issued. The worker still
        uses it, and the sidecar's rules must not wait for the CA.
        """
        key = self._keys[proxy_id]
        if (leaf := self._leaf(key)) is not None:
            self._served[proxy_id] = key.service, leaf
        service, leaf = self._served.get(proxy_id, ("", None))
        return leaf if service == key.service else None

    def is_own(self, proxy_id: str) -> bool:
        """Return whether `leaf` is the one for the sidecar's current namespace and token, and not a previous one."""
        return self._leaf(self._keys[proxy_id]) is not None

    def refusal(self, proxy_id: str) -> MeshError | None:
        """Return the error with which the CA denied the sidecar a certificate, or None."""
        return self._leaves.refusal(*self._keys[proxy_id])

    def namespace_problem(self, proxy_id: str) -> str:
        """Return why the CA does not put the declared namespace in the sidecar's certificate, or "" if it does."""
        return self._leaves.namespace_problem(*self._keys[proxy_id])

    def _leaf(self, key: LeafKey) -> Leaf | None:
        leaf = self._leaves.for_proxy(key)
        if leaf is not None:
            self._last[key] = leaf
        return self._last.get(key)
