"""A relay between two sidecars, and a socket filter that makes connections lose their packets."""

import ctypes
import socket
import struct

SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # BPF: return 0


def lose_packets(connections):
    for connection in connections:
        connection.sock.setsockopt(
            socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(DROP_ALL))
        )


async def connected(world, first=b"x"):
    client = await world.connect()
    await client.send_all(first)
    app = await world.app()
    await app.receive_some()
    return client, app
