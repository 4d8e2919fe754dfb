"""A log of registrations that give virtual IPs to services."""

from mesh.model.catalog import Node, Proxy, Service
from mesh.model.command import (
    COMMAND_CODEC,
    Register,
)
from mesh.model.query import ListVirtualIps
from mesh.state.fsm import Fsm
from mesh.state.queries import run
from mesh.state.store import Store

NODE = Node("n1", "10.0.0.1")


class Log:
    def __init__(self, *commands):
        self.fsm = Fsm(Store())
        self.index = 0
        for command in commands:
            self.apply(command)

    def apply(self, command):
        self.index += 1
        self.fsm.apply(self.index, COMMAND_CODEC.encode(command))

    def addresses(self):
        return {row.service: row.address for row in run(self.fsm.store, ListVirtualIps()).value}


def proxy(name, number=1, **fields):
    fields.setdefault("port", 20000)
    service_id = f"{name}-{number}"
    return Register(NODE, Service("p", service_id, kind="connect-proxy", proxy=Proxy(name), **fields))
