"""One browser and one agent for successive tests of this package."""

from collections.abc import Iterator

import pytest

from tests.browser.page_mesh import page_mesh
from tests.support.agents.processes import AgentProcess
from tests.support.host.browsers import Browser, chromium


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    with chromium() as found:
        yield found


@pytest.fixture(scope="package")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentProcess]:
    with page_mesh(tmp_path_factory.mktemp("agent")) as found:
        yield found
