"""The place that an error text means, in entries as people write them."""

import pytest

from agent.common.definitions.named_fields import keys_named
from agent.common.definitions.resources import read_resources

ROUTER = {"Kind": "service-router", "routes": [{}, {"Match": {"HTTP": {"path_exact": "x"}}}]}


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("Route[1] PathExact doesn't start with '/': \"x\"", ("routes", 1, "Match", "HTTP", "path_exact")),
        ("Route[7] is none", ("routes",)),
        ("this match makes no sense", ()),
        ("error decoding 'routes'", ("routes",)),
        ("", ()),
    ],
)
def test_fields_are_found_by_the_names_in_error_messages(text, keys):
    assert keys_named(ROUTER, text) == keys


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("Kind: service-defaults\nName: web\nProtocl: http\n", 3),
        ('{"Kind": "service-resolver", "Name": "web",\n\n"ConnectTimeout": "abc"}', 3),
        ("Kind: service-router\nName: web\nRoutes:\n- Match:\n    HTTP:\n      PathExact: x\n", 6),
        ("Kind: service-defaults\nName: web\nProtocol: http\nMode: magic\n", 4),
    ],
)
def test_an_error_in_an_entry_is_reported_at_its_line(text, line):
    (fault,) = read_resources({"": text.encode()}).faults
    assert fault.line == line
