"""Fixtures of the gateway tests."""

from tests.support.agents.proxy_fixtures import checked_proxies, proxies  # noqa: F401
