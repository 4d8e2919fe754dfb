"""The error of a server whose RPC port is in use."""

import socket

import pytest

from agent.server.opening import _listen
from mesh.errors import ConfigError


async def test_a_port_in_use_names_the_address_and_both_fixes() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(ConfigError) as raised:
            await _listen("127.0.0.1", port)
    assert str(raised.value) == (
        f"ports.server: cannot listen on 127.0.0.1:{port}: "
        "the port is in use; stop the process that uses it, or set -server-port"
    )
