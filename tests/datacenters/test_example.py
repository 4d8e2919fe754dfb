"""The example of two datacenters, run as its readers would run it."""

from pathlib import Path

from tests.support.host.examples import run_on_namespaces
from tests.support.host.needs import needs


@needs("ip", "nft", "curl", "bash", as_root=True)
def test_two_datacenters_call_each_other_through_a_firewall() -> None:
    run_on_namespaces(Path(__file__).parents[2] / "examples" / "datacenters", 900)
