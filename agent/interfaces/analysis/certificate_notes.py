"""Notes about stored certificates that depend on the time."""

from collections.abc import Iterable

from agent.common.definitions.resources import name_of
from mesh.ca.key_pairs import revocation_warning, validity_warning
from mesh.gateways.certificates import material_in
from mesh.model.config_entry import ConfigEntry
from mesh.model.private_keys import private_key_of
from mesh.resources.stored_credentials import CONFIG_MAP, SECRET


def validity_notes(entries: Iterable[ConfigEntry], now_s: float) -> dict[str, tuple[str, ...]]:
    """Return, by display name, notes on certificates that are not valid or expire soon, and on expired CRLs."""
    found = {}
    for entry in entries:
        if private_key_of(entry) or entry.name.startswith((f"{SECRET}/", f"{CONFIG_MAP}/")):
            material = material_in(entry)
            warning = material.certificate and validity_warning(material.certificate, now_s)
            if notes := tuple(filter(None, (warning, revocation_warning(material.crl, now_s)))):
                found[name_of(entry.kind, entry.name)] = notes
    return found
