"""Which requests an access log has, by their status."""

import pytest

from mesh.errors import ConfigError
from mesh.resources.istio.log_filter import STATUSES, logged_statuses


@pytest.mark.parametrize(
    ("expression", "holds"),
    [
        ("response.code >= 400", lambda status: status >= 400),
        ("400 <= response.code && response.code != 404", lambda status: status >= 400 and status != 404),
        ("response.code==200||response.code<1", lambda status: status in (0, 200)),
        ("!(response.code < 500 || response.code == 503)", lambda status: status >= 500 and status != 503),
        ("response.code == 1 || response.code == 2 && response.code == 3", lambda status: status == 1),
    ],
)
def test_a_filter_matches_the_specified_statuses(expression, holds):
    assert logged_statuses(expression) == tuple(filter(holds, STATUSES))


@pytest.mark.parametrize(
    "expression",
    ["", "response.code", "response.code >=", "request.path == '/x'", "1 == 1", "(response.code == 1",
     "response.code = 1", "response.code == 1 response.code == 2", "response.code == response.code",
     "(" * 5000, "response.code == (", pytest.param("response.code > " + "9" * 5000, id="a huge number")],
)  # fmt: skip
def test_an_unsupported_expression_is_rejected(expression):
    with pytest.raises(ConfigError, match=r"unexpected .*: only `response\.code`"):
        logged_statuses(expression)
