"""Code reacts to an error's class, code, position or path.

Only `agent/common/parsing/error_texts.py` interprets messages. Two places that this test cannot see also read them,
but only to mark a line: `keys_named` for config entries, and `faultsOf` in the web UI's editor.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.common.parsing import error_texts

ROOT = Path(__file__).parents[2]
FALLBACK = Path(error_texts.__file__)

# The expressions that hold a message, by the names that the sources use for them.
MESSAGE = re.compile(
    r"(str\((error|refusal|failure)\)|(error|failure)\.(body|text|problem|part|args\b.*)|response\.(text|body)"
    r"|(\w+\.)*(reason|problem|why|message|stderr))(\.(lower|strip)\(\))*"
)
STRING_TESTS = {"startswith", "endswith", "find", "index", "count"}
PATTERN_TESTS = {"search", "match", "fullmatch", "findall", "finditer"}

# Do not add to this list for one of Mesh's own errors: give it a code.
EXCEPTIONS = {
    # Other software, which has only texts: httptools, OpenSSL, urllib3 and nft
    "'HTTP version' in str(error)",
    "part in reason",
    "'HANDSHAKE_FAILURE' not in reason",
    "_CAUSE.search(str(error))",
    "'Operation not permitted' in result.stderr",
    # Stored with a certificate as a string, and built from the same constant
    "KEY_MISMATCH in problem",
}


def interpreted(tree: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions that search a message for a fragment or a pattern, or compare one with a sentence."""
    for node in ast.walk(tree):
        texts: list[ast.expr] = []
        if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
            texts = node.comparators
        elif isinstance(node, ast.Compare) and _is_sentence(node.comparators[0]):
            texts = [node.left]
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            texts = [node.func.value] if node.func.attr in STRING_TESTS else []
            texts += node.args if node.func.attr in PATTERN_TESTS else []
        if any(MESSAGE.fullmatch(ast.unparse(one)) for one in texts):
            yield node


def _is_sentence(node: ast.expr) -> bool:
    """Return True for a string of several words. One word, such as a condition's reason, is a code."""
    return isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value


@pytest.fixture(scope="module")
def sources():
    paths = (path for part in ("mesh", "agent") for path in (ROOT / part).rglob("*.py") if path != FALLBACK)
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths}


def test_no_code_branches_on_the_text_of_a_message(sources):
    found = {ast.unparse(node): path for path, text in sources.items() for node in interpreted(ast.parse(text))}
    assert {code: path for code, path in found.items() if code not in EXCEPTIONS} == {}


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ('"denied" in str(error)', True),
        ('"denied" not in error.body.lower()', True),
        ("re.search('line', str(error))", True),
        ("str(error) == 'no key'", True),
        ("one.reason.startswith('Envoy')", True),
        ("condition.reason == 'Pending'", False),
        ("error.code == Code.NO_LEADER", False),
    ],
)
def test_the_ways_to_read_a_message_are_recognized(code, is_found):
    assert any(interpreted(ast.parse(code))) is is_found


def test_reported_problems_keep_the_words_that_identify_their_cause(sources):
    text = "\n".join(
        text for path, text in sources.items() if "diagnosis" not in path and "analysis/checks" not in path
    )
    # Each plain part of a pattern. The OS words the first cause.
    patterns = (one.value for one in error_texts.Cause if one.name != "PORT_IN_USE")
    fragments = {words for one in patterns for words in re.findall(r"(?<![\\\w])\w\w[\w ]+\w", one)}
    assert len(fragments) > 15
    assert {words for words in fragments if words not in text} == set()
