"""Each proxy setting is declared in one file, and everything else derives from that declaration."""

import ast
import re
from pathlib import Path

import pytest

from mesh.proxy_settings import SETTINGS
from tests.tools.setting_tables import PAGES, with_tables

ROOT = Path(__file__).parents[2]
# These are also ordinary words. They count as keys in a line that looks into a configuration.
WORDS = {"protocol", "owner", "http2", "compression"}
# The files in which the same string names something else.
HOMONYMS = {
    "mesh/proxy_settings.py": "the declarations",
    "agent/migrations/": "a released step keeps the keys that it was written for",
    "mesh/state/migrations/": "likewise",
    "mesh/envoy/": "Envoy's own fields",
    "agent/common/config/": "the agent's bind address",
    "agent/cli/service_mesh/envoy.py": "Consul's flag -bind-address",
    "agent/dataplane/downstream/chain_selector.py": "a reason in a metric",
}


def spelled_keys(text):
    lines = text.splitlines()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Constant) and node.value in SETTINGS:
            line = lines[node.lineno - 1]
            if node.value not in WORDS or re.search(r"config\W{0,3}(get|text|flag)?[(\[{]", line, re.I):
                yield node.value


@pytest.mark.slow
def test_no_other_source_file_spells_a_key():
    paths = (path.relative_to(ROOT) for part in ("mesh", "agent") for path in (ROOT / part).rglob("*.py"))
    texts = {str(path): (ROOT / path).read_text() for path in paths if not str(path).startswith(tuple(HOMONYMS))}
    suspects = {path: text for path, text in texts.items() if any(f'"{key}"' in text for key in SETTINGS)}
    assert {(path, key) for path, text in suspects.items() for key in spelled_keys(text)} == set()
    assert list(spelled_keys('config.get("bind_port"), config["protocol"]\nport["protocol"]')) == [
        "bind_port",
        "protocol",
    ]


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_the_manual_has_the_declared_settings(path):
    assert "<!-- generated:" in path.read_text()
    assert path.read_text() == with_tables(path.read_text()), "run: python -m tests.tools.setting_tables"
