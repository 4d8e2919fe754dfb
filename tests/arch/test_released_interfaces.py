"""Scripts and manifests for a release find its commands, flags, routes and fields."""

import lzma

import pytest

from tests.tools.record_release import RELEASED, RELEASES
from tests.tools.released_interfaces import interfaces

# These reported older agents, or rules that waited for a default. The changelog lists them. Empty this at each release.
REMOVED_FINDINGS = """
datacenter-older default-deny-not-inherited default-deny-not-replicated default-deny-older-server
default-deny-overridden detection-off egress-ignored ejection-off host-routed-by-team host-unverified
ingress-after-upgrade no-detection older-agent older-caller origination-bypassed redirection-bypassed
restriction-overridden
revoked-certificate-in-use rule-waiting stored-identity updates-not-checked upgrade-not-checked workload-after-upgrade
"""
# These had no effect, and are rejected unless they state what Mesh does.
REJECTED_SETTINGS = ("localityLbSetting.enabled", "zoneAwareLbSetting")


@pytest.fixture(scope="module")
def current() -> set[str]:
    return set(interfaces())


@pytest.mark.slow
def test_every_command_flag_route_and_field_of_the_previous_release_is_there(current: set[str]) -> None:
    recorded = RELEASED / RELEASES[-1] / "interfaces.xz"
    released = set(lzma.decompress(recorded.read_bytes()).decode().splitlines())
    assert len(released) > 10_000
    findings = (f"finding {code}" for code in REMOVED_FINDINGS.split())
    settings = (f"resource /MeshConfig .{path}" for path in REJECTED_SETTINGS)
    assert sorted(released - current) == [*findings, *settings]
