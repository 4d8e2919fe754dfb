"""The fixture `proxies`, which repeats a test with the built-in proxy and with Envoy.

By default a test runs twice: on the workers, and with Envoy on both sides of its calls. ENVOY_ALL_SIDES=1 adds Envoy as
only the caller and as only the callee. `run_on` selects other proxies. Each run with Envoy is in the suite `envoy`.
"""

import os

import pytest

from tests.support.agents.proxies import BOTH, CALLEE, CALLER, WORKERS, Proxies
from tests.support.envoy.envoys import EnvoyProxies, envoys
from tests.support.host.needs import needs

ALL_SIDES = (CALLER, BOTH, CALLEE)
DEFAULT_SIDES = ALL_SIDES if os.environ.get("ENVOY_ALL_SIDES") else (BOTH,)


def _parameter(name: str):
    if name == WORKERS:
        return pytest.param(name, id=pytest.HIDDEN_PARAM)
    return pytest.param(name, marks=[pytest.mark.envoy, needs("envoy")])


def run_on(*names: str) -> pytest.MarkDecorator:
    """Return the mark for a test that runs on exactly these proxies."""
    return pytest.mark.parametrize("proxies", [_parameter(name) for name in names], indirect=True)


@pytest.fixture(scope="module", params=[_parameter(name) for name in (WORKERS, *DEFAULT_SIDES)])
def proxies(request, tmp_path_factory):
    """A module's cluster that uses this fixture is started once for each parameter."""
    if request.param == WORKERS:
        yield Proxies()
    else:
        with envoys(tmp_path_factory.mktemp(f"envoys-{request.param}")) as group:
            yield EnvoyProxies(group, request.param)


@pytest.fixture(autouse=True)
def checked_proxies(request):
    """Check the proxies after each test that uses them."""
    used = request.getfixturevalue("proxies") if "proxies" in request.fixturenames else None
    yield
    if used:
        used.check()
