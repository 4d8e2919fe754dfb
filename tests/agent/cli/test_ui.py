import pytest

from agent.cli.local.ui import directions


def lines(address: str) -> str:
    return "\n".join(directions(address, "/ui/", host="10.1.2.3", user="ann"))


@pytest.mark.parametrize(
    ("address", "tunnel", "opened"),
    [
        ("http://127.0.0.1:8500", "8500:127.0.0.1:8500", "http://127.0.0.1:8500/ui/"),
        ("http://[::1]:8500", "8500:[::1]:8500", "http://[::1]:8500/ui/"),
        ("https://localhost:8501", "8501:localhost:8501", "https://localhost:8501/ui/"),
        ("unix:///run/mesh.sock", "8500:/run/mesh.sock", "http://localhost:8500/ui/"),
    ],
)
def test_a_web_ui_on_loopback_is_shown_with_a_tunnel_command(address: str, tunnel: str, opened: str) -> None:
    assert f"ssh -N -L {tunnel} ann@10.1.2.3" in lines(address)
    assert opened in lines(address)


def test_a_reachable_web_ui_needs_no_tunnel() -> None:
    assert lines("http://10.1.2.3:8500") == "http://10.1.2.3:8500/ui/"
