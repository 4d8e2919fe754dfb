"""The released order of ServiceEntries, in which age decided. `mesh.traffic.host_precedence` has replaced it."""

from collections.abc import Iterable

from mesh.resources.istio.service_entry import ExternalPort


def public_first(known: Iterable[ExternalPort]) -> list[ExternalPort]:
    """Sort the entries without `exportTo` before the others."""
    return sorted(known, key=lambda entry: entry.export_to is not None)
