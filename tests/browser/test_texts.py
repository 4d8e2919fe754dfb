"""What the page makes of texts, without a screen: differences, faults, bytes of values, verdicts."""

import base64
import random

import pytest

from tests.support.host.browsers import needs_browser

pytestmark = needs_browser


@pytest.fixture(scope="module")
def page(browser, agent):
    with browser.visit(agent.url) as visit:
        visit.open("signin")
        yield visit


@pytest.fixture
def call(page):
    return page.call


def test_a_diff_contains_both_texts_and_is_minimal(call):
    rng = random.Random(1)
    for _ in range(60):
        before, now = ([rng.choice("abc") for _ in range(rng.randrange(9))] for _ in range(2))
        found = call("core/difference.js", "difference", "\n".join(before), "\n".join(now))
        assert [line["text"] for line in found if line["sign"] != "+"] == before
        assert [line["text"] for line in found if line["sign"] != "-"] == now
        assert len([line for line in found if line["sign"] == " "]) == _common(before, now)


def _common(one: list[str], other: list[str]) -> int:
    """The length of the longest common subsequence, the slow way."""
    if not one or not other:
        return 0
    if one[0] == other[0]:
        return 1 + _common(one[1:], other[1:])
    return max(_common(one[1:], other), _common(one, other[1:]))


def test_errors_are_shown_at_their_lines_with_their_continuation_lines(call):
    text = "line 9 column 7: spec: hosts is missing\nline 11 column 1: web: 1 error occurred:\n\t* invalid key\n\n"
    assert call("core/editor.js", "faultsOf", text) == [
        {"line": 9, "text": "spec: hosts is missing"},
        {"line": 11, "text": "web: 1 error occurred: * invalid key"},
    ]
    assert call("core/editor.js", "faultsOf", "no leader") == [{"line": 0, "text": "no leader"}]
    assert call("core/editor.js", "faultsOf", "") == []


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("{}\n", "{}\n"),
        ("\ufeff🐙\t", "\ufeff🐙\t"),
        ("", ""),
        (b"\xff\x00", None),
        (b"a\x00b", None),
        ("one\r\ntwo", "one\ntwo"),  # saving restores CRLF
        ("one\r\ntwo\n", None),  # a textarea cannot keep mixed line endings
        ("one\rtwo", None),
    ],
)
def test_only_values_that_round_trip_are_edited_as_text(page, value, text):
    data = value.encode() if isinstance(value, str) else value
    code = (
        "({ ENCODINGS: { text, crlf }, bytesOf }, value) => text.encode(bytesOf(value)) ?? crlf.encode(bytesOf(value))"
    )
    assert page.run("core/bytes.js", code, base64.b64encode(data).decode()) == text


def test_every_encoding_that_shows_a_value_restores_its_bytes(page):
    rng = random.Random(2)
    parts = (b"a", b"\n", b"\r\n", b"\r", b"\0", b"\xff", "\ufeff🐙".encode())
    values = [list(b"".join(rng.choices(parts, k=rng.choice((0, 1, 2, 3, 90))))) for _ in range(200)]
    code = """({ ENCODINGS }, all) => all.map((value) => Object.values(ENCODINGS).flatMap(({ encode, decode }) => {
      const text = encode(Uint8Array.from(value));
      return text === null ? [] : [[...decode(text)]];
    }))"""
    for value, restored in zip(values, page.run("core/bytes.js", code, values), strict=True):
        assert len(restored) >= 2
        assert all(one == value for one in restored)
