"""A gossip node in a test: a message in, what comes out and what is believed afterwards."""

import random

from mesh.gossip.admission import AdmissionRule, admit_all
from mesh.gossip.config import LAN, GossipConfig
from mesh.gossip.fields import address_of
from mesh.gossip.messages import (
    VERSIONS,
    Alive,
    Message,
    NodeState,
    NodeStateEntry,
    User,
    encode,
)
from mesh.gossip.node import GossipNode
from mesh.gossip.outputs import SendDatagram
from mesh.gossip.packet import PacketCodec
from mesh.gossip.serf_messages import (
    JoinIntent,
    LeaveIntent,
    encode_intent,
)

CODEC = PacketCodec(keyring=None, label="")


def alive(name: str, incarnation: int = 1, *, host: str = "", port: int = 7946, meta: bytes = b"") -> Alive:
    return Alive(incarnation, name, address_of(host or f"10.0.0.{ord(name[0])}"), port, meta, VERSIONS)


def entry(name: str, state: NodeState, *, meta: bytes = b"", incarnation: int = 1) -> NodeStateEntry:
    """What a full exchange says of a member."""
    return NodeStateEntry(name, address_of(f"10.0.0.{ord(name)}"), 7946, meta, incarnation, state, VERSIONS)


def addressed(outputs: list[object]) -> list[tuple[tuple[str, int], Message]]:
    """The messages in the packets among them, each with its receiver."""
    return [
        (output.endpoint, message)
        for output in outputs
        if isinstance(output, SendDatagram)
        for message in CODEC.open(output.data).messages
    ]


def gossiped(outputs: list[object]) -> list[Message]:
    return [message for _, message in addressed(outputs)]


class Conversation:
    """A node called "me" at 10.0.0.1 and the peers b, c, d ... at 10.0.0.<code of their letter>."""

    def __init__(
        self,
        *peers: str,
        name: str = "me",
        config: GossipConfig = LAN,
        admit: AdmissionRule = admit_all,
        admit_member: AdmissionRule = admit_all,
    ) -> None:
        self.now = 100.0
        self.node = GossipNode(
            name=name,
            address="10.0.0.1" if name == "me" else f"10.0.0.{ord(name)}",
            port=7946,
            tags={},
            config=config,
            keyring=None,
            rng=random.Random(1),
            admit=admit,
            admit_member=admit_member,
        )
        self.node.start(self.now)
        for peer in peers:
            self.hear(alive(peer))
        self.outputs()

    def hear(self, *messages: Message, source: tuple[str, int] = ("10.0.0.98", 7946)) -> None:
        for message in messages:
            self.node.receive_datagram(encode(message), source, self.now)

    def serf(self, intent: JoinIntent | LeaveIntent) -> None:
        self.hear(User(encode_intent(intent)))

    def outputs(self) -> list[object]:
        return self.node.take_outputs()

    def sent(self) -> list[tuple[tuple[str, int], Message]]:
        """Every message sent since the last look, with its receiver."""
        return addressed(self.outputs())

    def wait(self, seconds: float) -> list[object]:
        """Lets time pass, timer by timer; what came out."""
        end = self.now + seconds
        outputs = self.outputs()
        while self.node.next_deadline() <= end:
            self.now = self.node.next_deadline()
            self.node.handle_timer(self.now)
            outputs += self.outputs()
        self.now = end
        return outputs

    def status(self, name: str) -> str | None:
        return {member.name: member.status for member in self.node.members()}.get(name)

    def record(self, name: str):
        return self.node._membership.records[name]


# Pings and relays.
