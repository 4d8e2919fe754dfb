"""The main job of the mesh: a call through two sidecars over mTLS, which an intention allows or denies."""

import pytest

from tests.e2e.echo_services import world


@pytest.mark.smoke
def test_a_call_carries_the_callers_identity_and_follows_intentions(tmp_path, proxies):
    with world(tmp_path, "-proxy-workers=1") as mesh:
        mesh.agent.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        mesh.agent.intend("*", "api", "deny")
        application = mesh.serve("api")
        mesh.call_from("web", "api")
        mesh.start_proxies(proxies)
        mesh.wait(lambda: mesh.ask(of="api").status == 403)
        assert application.seen == 0

        mesh.agent.intend("web", "api", "allow")
        mesh.wait(lambda: mesh.ask(of="api").status == 200)
        assert mesh.ask(of="api").seen["headers"]["x-forwarded-client-cert"].endswith("/svc/web")
        assert not mesh.plain("api")()
