"""A service without a port only makes calls. If it is called, the commands name the missing port."""

from tests.e2e.echo_services import world


def test_a_forgotten_port_is_named_and_a_port_repairs_the_calls(tmp_path):
    with world(tmp_path, "-proxy-workers=1") as mesh:
        mesh.agent.register("api", 0, sidecar_port=21900)
        mesh.call_from("web", "api")
        mesh.agent.wait_for_proxies()
        assert "unhealthy (its service has no port)" in mesh.mesh("explain", "-from=web", "-to=api")
        assert "register its service with a port" in mesh.mesh("check", "-strict", status=1)

        mesh.serve("api")
        mesh.wait(lambda: mesh.ask(of="api").status == 200)
