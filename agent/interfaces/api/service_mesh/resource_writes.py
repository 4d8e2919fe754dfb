"""The steps that all writes of several resources and config entries share."""

from collections.abc import Iterable
from typing import Final

import trio

from agent.cluster.state.backend import Backend
from agent.common.config.keys import WRITE_BYTES_MAX
from mesh.errors import InvalidRequest
from mesh.model.command import EntriesApply
from mesh.model.config_entry import ConfigEntry
from mesh.model.packed_entries import pack_entries
from mesh.model.query import ListConfigEntries, ReadOptions
from mesh.traffic.graph import by_name

LARGE_READS: Final = trio.CapacityLimiter(1)  # threads share one core, and each read can hold hundreds of MiB


async def stored_by_name(backend: Backend, kinds: Iterable[str]) -> dict[tuple[str, str], ConfigEntry]:
    """Return the stored config entries of these kinds, by kind and case-folded name."""
    results = [await backend.read(ListConfigEntries(kind), ReadOptions()) for kind in dict.fromkeys(kinds)]
    return by_name(entry for result in results for entry in result.value)


async def packed_within_limit(command: EntriesApply) -> EntriesApply:
    """Compress a large command. Raise InvalidRequest if it still does not fit in a log entry."""
    command = await trio.to_thread.run_sync(pack_entries, command)
    if len(command.packed) > WRITE_BYTES_MAX:
        raise InvalidRequest(
            f"the resources take {len(command.packed)} bytes compressed, "
            f"over the limit of {WRITE_BYTES_MAX}: apply them in parts"
        )
    return command
