"""Fixtures of the tests that run only with Envoy."""

from tests.support.agents.proxy_fixtures import checked_proxies, proxies  # noqa: F401
