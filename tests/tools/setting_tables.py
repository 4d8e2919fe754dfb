"""Writes the manual's tables of proxy settings from their declarations: `python -m tests.tools.setting_tables`."""

import json
import re
from pathlib import Path

from mesh.proxy_settings import SETTINGS, UPSTREAM_SETTINGS, Setting

PAGES = [Path(__file__).parents[2] / f"docs/reference/{name}.md" for name in ("traffic", "gateways")]


def with_tables(page: str) -> str:
    return re.sub(
        r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", lambda x: x[1] + _table(x[2]) + x[3], page, flags=re.S
    )


def _table(name: str) -> str:
    if name == "upstreams":
        rows = [("Key", "Meaning"), *((f"`{key}`", text) for key, text in UPSTREAM_SETTINGS.items())]
    else:
        chosen = (one for one in SETTINGS.values() if (one.proxies == "gateways") == (name == "gateways"))
        for_operators = (setting for setting in chosen if not setting.description.startswith("Set by the agent"))
        rows = [("Key", "Meaning", "Value", "Default"), *map(_row, for_operators)]
    lines = [f"| {' | '.join(row)} |\n" for row in rows]
    return "".join(("\n", lines[0], "|---" * len(rows[0]) + "|\n", *lines[1:], "\n"))


def _row(setting: Setting) -> tuple[str, ...]:
    is_empty = setting.default is not False and not setting.default
    default = setting.shown_default or ("none" if is_empty else _literal(setting.default))
    meaning = setting.description + ". Only in a registration." * setting.is_registration_only
    return f"`{setting.key}`{' ▲' * setting.restricts}", meaning, setting.form.expected, default


def _literal(value: object) -> str:
    return f"`{value if isinstance(value, str) else json.dumps(value)}`"


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(with_tables(path.read_text()))
