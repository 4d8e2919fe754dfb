"""The pairs of Services and accounts that an agent reports for the ranking of suspects."""

from msgspec.structs import replace

from agent.host.workers.traffic_metrics import accounts_of
from tests.agent.dataplane.own_sidecars import AUTHORITY


def test_a_service_is_paired_only_with_the_calling_sidecar_of_its_own_pod():
    web, api = AUTHORITY.two_hops(outbound_port=9191, inbound_port=21000, app_port=8080, address="127.0.0.1").sidecars

    def in_pod(sidecar, namespace):
        return replace(sidecar, service_metadata=(("namespace", namespace), ("pod-name", "app-0")))

    assert accounts_of([web, api]) == set()
    assert accounts_of([in_pod(web, "shop"), in_pod(api, "shop")]) == {("web", "web"), ("api", "web")}
    assert accounts_of([in_pod(web, "shop"), in_pod(api, "other")]) == {("web", "web")}
