"""One deeply nested object does not keep a list from being decoded."""

import json
import random

import pytest

from mesh.kubernetes.deep_json import DEPTH_MAX, decoded_to_depth


@pytest.mark.slow
def test_only_the_deep_part_of_a_document_is_cut():
    rng = random.Random(1)
    expected = None
    for _ in range(DEPTH_MAX - 1):
        expected = [expected]
    deep = "[" * 300_000 + '"]"' + "]" * 300_000  # Python 3.14 decodes as many levels as its stack holds
    for _ in range(5):
        other = {"".join(rng.choices('[]{}"\\a', k=8)): ["".join(rng.choices('[]{}"\\\n', k=8))] for _ in range(20)}
        text = f"[{json.dumps(other)}, {deep}, {json.dumps(other)}]"
        assert decoded_to_depth(text.encode(), list) == [other, expected, other]
