import pytest

from tests.k8s.support import install_chart


@pytest.fixture(scope="session", autouse=True)
def chart():
    """The installed chart, which all tests in this folder share. Each uses namespaces of its own."""
    install_chart()
