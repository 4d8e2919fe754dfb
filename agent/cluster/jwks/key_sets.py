"""A cache of the JWKS that this host's sidecars need. Keys are fetched in the background, never during a request."""

import logging
import random
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec
import trio

from agent.cluster.jwks.fetch import fetch_keys
from agent.cluster.state.stored_inputs import StoredInputs
from agent.system.backoff import Backoff, with_jitter
from agent.system.files import replace_file
from agent.system.subscribers import Subscribers
from mesh.causes import Cause, Caused
from mesh.errors import Unreachable
from mesh.jwt.rules import KeySource
from mesh.wire import Codec

_LOG = logging.getLogger("mesh.jwks")

FILE = "issuer-keys.json"
KEPT_MAX = 200  # key sets stored on disk; only unused ones are evicted
HURRIED_S = 10.0  # minimum interval between early refreshes, which any caller can trigger with an unknown key ID
_KEY = b"issuer keys"
_KEY_SETS: Codec[tuple[tuple[KeySource, str], ...]] = Codec(tuple[tuple[KeySource, str], ...])


class _StoredKeys(msgspec.Struct):
    source: KeySource
    keys: str


class KeySets:
    """A JWKS cache with periodic refresh. The last good keys survive fetch failures and restarts."""

    def __init__(self, rng: random.Random, *, data_dir: Path | None = None, stored: StoredInputs | None = None) -> None:
        self._stored = stored or StoredInputs()
        self._rng = rng
        self._path = None if data_dir is None else data_dir / FILE
        self._keys: dict[KeySource, str] = {}
        self._problems: dict[KeySource, str] = {}
        self._followed: dict[KeySource, trio.CancelScope] = {}
        self._by_user: dict[str, frozenset[KeySource]] = {}
        self._wanted: frozenset[KeySource] = frozenset()
        self._changed = trio.Event()
        self._hurried = trio.Event()
        self._subscribers = Subscribers[[KeySource]]()

    def keys(self, source: KeySource) -> str:
        """Return the cached JWKS text of `source`, or "" if there is none yet.

        The same string object is returned until the keys change.
        """
        return self._keys.get(source, "")

    def problem(self, source: KeySource) -> str:
        """Return the problem of the last attempt to fetch the JWKS of `source`, or "" if it succeeded."""
        if source not in self._problems:
            return ""
        meanwhile = "the cached keys stay in use" if source in self._keys else "JWTs from this issuer are rejected"
        text = f"cannot fetch a JWKS: {self._problems[source]}; meanwhile {meanwhile}"
        return Caused(text, Cause.JWKS_FETCH, str(source))

    def problems(self, user: str) -> list[str]:
        """Return the problems of the sources that `user` follows."""
        return sorted(filter(None, map(self.problem, self._by_user.get(user, ()))))

    @property
    def is_loading(self) -> bool:
        """True while the first fetch of some key set is in flight."""
        return any(source not in self._keys and source not in self._problems for source in self._wanted)

    def statistics(self) -> dict[str, str]:
        """Return the number of sources whose last fetch failed, and one of the errors."""
        return {"failing": str(len(self._problems)), "last_error": min(self._problems.values(), default="")}

    def subscribe(self, callback: Callable[[KeySource], None]) -> Callable[[], None]:
        """Register a callback that receives a JWKS source when its keys change. Return a function to unsubscribe."""
        return self._subscribers.add(callback)

    def follow(self, sources: Iterable[KeySource], user: str = "") -> None:
        """Set the JWKS sources that `run` fetches periodically for `user`: a gateway, or by default the sidecars."""
        self._by_user[user] = frozenset(sources)
        self._by_user = {name: own for name, own in self._by_user.items() if own}
        self._wanted = frozenset[KeySource]().union(*self._by_user.values())
        self._changed.set()

    def hurry(self) -> None:
        """Refresh all key sets ahead of schedule, but at most once every 10 seconds.

        Call this when a request has a JWT that is signed with an unknown key.
        """
        self._hurried.set()
        self._hurried = trio.Event()

    async def run(self) -> None:
        """Refresh the key sets until cancelled."""
        self._followed.clear()
        async with trio.open_nursery() as nursery:
            while True:
                for source in self._followed.keys() - self._wanted:
                    self._followed.pop(source).cancel()
                    self._problems.pop(source, None)
                for source in self._wanted - self._followed.keys():
                    self._followed[source] = trio.CancelScope()
                    nursery.start_soon(self._follow, source, self._followed[source])
                await self._changed.wait()
                self._changed = trio.Event()

    async def _follow(self, source: KeySource, scope: trio.CancelScope) -> None:
        backoff = Backoff(source.retry_s, source.retry_max_s, self._rng)
        with scope:
            while True:
                requested_at = trio.current_time()
                try:
                    keys = await fetch_keys(source)
                except Unreachable as error:
                    self._record_failure(source, str(error))
                    pause_s = backoff.fail()
                else:
                    backoff.reset()
                    await self._store_keys(source, keys)
                    pause_s = with_jitter(source.refresh_s, self._rng)
                with trio.move_on_after(pause_s):
                    await self._hurried.wait()
                    await trio.sleep_until(requested_at + HURRIED_S)

    def _record_failure(self, source: KeySource, reason: str) -> None:
        if self._problems.get(source) != reason:
            self._problems[source] = reason
            _LOG.warning("%s", self.problem(source))

    async def _store_keys(self, source: KeySource, keys: str) -> None:
        if self._problems.pop(source, None) is not None:
            _LOG.info("fetching the JWKS from %s works again", source)
        if keys != self._keys.get(source):
            self._keys[source] = keys
            self._stored.put(_KEY, tuple(self._keys.items()), "rule")  # the issuer may have withdrawn a key
            self._subscribers.tell(source)
            await self._save()

    async def _save(self) -> None:
        if self._path is None:
            return
        for source in tuple(self._keys):
            if len(self._keys) > KEPT_MAX and source not in self._wanted:
                del self._keys[source]
        data = msgspec.json.encode([_StoredKeys(source, keys) for source, keys in self._keys.items()])
        try:
            await trio.to_thread.run_sync(replace_file, self._path, data)
        except OSError as error:
            _LOG.warning(
                "the JWKS cache file %s cannot be written, so the keys must be fetched again after a restart: %s",
                self._path,
                error.strerror,
            )

    async def restore(self) -> None:
        """Load the key sets that the previous run saved to disk.

        Otherwise, a restarted agent would send a configuration without keys to the proxy workers that are still
        running.
        """
        self._keys.update(self._stored.get(_KEY, _KEY_SETS, ()))  # those are current even on a full disk
        if self._path is None or self._keys:
            return
        try:
            data = await trio.to_thread.run_sync(self._path.read_bytes)
            kept = msgspec.json.decode(data, type=list[_StoredKeys])
        except FileNotFoundError:
            return
        except (OSError, msgspec.MsgspecError) as error:
            _LOG.warning(
                "the JWKS cache file %s cannot be loaded, so the keys will be fetched again: %s", self._path, error
            )
            return
        for one in kept:
            self._keys[one.source] = one.keys
