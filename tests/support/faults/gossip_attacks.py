"""What anybody can send to a gossip port: it must change no belief, raise nothing and fill no memory.

`.ci/run sim-gossip 9` sends a million of them, `make test` some thousands. Everything follows from the seed.
"""

import random
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from mesh.gossip.config import LAN
from mesh.gossip.fields import address_of, pack
from mesh.gossip.keyring import Keyring
from mesh.gossip.messages import (
    VERSIONS,
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Kind,
    Message,
    Nack,
    Ping,
    Suspect,
    User,
    encode,
)
from mesh.gossip.node import GossipNode
from mesh.gossip.outputs import SendDatagram
from mesh.gossip.packet import PacketCodec, compound
from mesh.gossip.serf_messages import JoinIntent, LeaveIntent, encode_intent

KEY = bytes(range(32))
PACKETS_PER_S = 1000
# Caches of names and addresses fill up to their limits; beyond that nothing may stay.
BLOCKS_MAX = 60_000


class Victim:
    """A node called "me" in a pool whose other members answer its pings. `genuine`: what told it of them."""

    def __init__(self, *, encrypted: bool, label: str, seed: int) -> None:
        self.now = 100.0
        self.label = label
        self.encrypted = encrypted
        self._nonces = random.Random(seed)
        keyring = Keyring([KEY], lambda: self._nonces.randbytes(12)) if encrypted else None
        self.codec = PacketCodec(keyring=keyring, label=label)
        self.node = GossipNode(
            name="me",
            address="10.0.0.1",
            port=7946,
            tags={"role": "victim"},
            config=replace(LAN, label=label),
            keyring=keyring,
            rng=random.Random(seed),
        )
        self.genuine: list[bytes] = []
        self.node.start(self.now)
        self._live_through()

    def _live_through(self) -> None:
        """Every member has a past: restarts, refuted suspicions, deaths, a leave, a move."""
        hosts = {name: f"10.0.0.{number}" for number, name in enumerate("bcdefg", start=2)}

        def alive(name: str, incarnation: int, host: str = "") -> Alive:
            return Alive(incarnation, name, address_of(host or hosts[name]), 7946, b"tags-%d" % incarnation, VERSIONS)

        story: list[Message] = [alive(name, 1) for name in hosts]
        story += [Suspect(1, "b", "c"), Suspect(1, "b", "d"), alive("b", 2), alive("b", 3)]
        story += [Dead(1, "c", "c"), alive("c", 2), Suspect(1, "d", "b"), Dead(1, "d", "b"), alive("d", 2)]
        story += [User(encode_intent(LeaveIntent(3, "e"))), Dead(1, "e", "e")]  # has left, and stays away
        story += [Dead(1, "f", "b")]  # failed
        story += [Dead(1, "g", "g"), alive("g", 2, "10.0.1.9")]  # moved
        story += [
            Suspect(1, "me", "b"),
            User(encode_intent(JoinIntent(5, "b"))),
            User(encode_intent(LeaveIntent(4, "b"))),
        ]
        for message in story:
            self.hear(message)
        self.wait(1.0)

    def hear(self, *messages: Message) -> None:
        """Another member says this, in a packet that an attacker may have recorded."""
        parts = [encode(message) for message in messages]
        packet = self.codec.seal(parts[0] if len(parts) == 1 else compound(parts), checksum=True)
        self.genuine.append(packet)
        self.node.receive_datagram(packet, ("10.0.0.2", 7946), self.now)

    def wait(self, seconds: float) -> None:
        """Lets time pass; the living members answer."""
        end = self.now + seconds
        self._answer()
        while self.node.next_deadline() <= end:
            self.now = max(self.now, self.node.next_deadline())
            self.node.handle_timer(self.now)
            self._answer()
        self.now = end

    def beliefs(self) -> dict[str, tuple[object, ...]]:
        """All that the node believes about the pool, by member."""
        records = self.node._membership.records
        return {
            member.name: (member, records[member.name].incarnation, records[member.name].state)
            for member in self.node.members()
        }

    def _answer(self) -> None:
        for output in self.node.take_outputs():
            if isinstance(output, SendDatagram) and output.endpoint[0].startswith("10.0."):
                for message in self.codec.open(output.data).messages:
                    if isinstance(message, Ping) and message.node in ("b", "c", "d", "g"):
                        response = self.codec.seal(encode(Ack(message.sequence)), checksum=False)
                        self.node.receive_datagram(response, output.endpoint, self.now)


class Attacker:
    """Makes packets. It hears everything and can pretend to be anybody, but where the pool has a key it has another."""

    def __init__(self, victim: Victim, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        self._genuine = victim.genuine
        self._label = victim.label
        self._plain = PacketCodec(keyring=None, label=victim.label)
        self._wrong_key = PacketCodec(keyring=Keyring([bytes(32)], lambda: rng.randbytes(12)), label=victim.label)
        self._wrong_label = PacketCodec(keyring=None, label="another pool")
        self._bomb = bytes((Kind.COMPRESS,)) + pack({"Algo": 0, "Buf": _lzw_bomb()})
        self.kinds: dict[str, Callable[[], bytes]] = {
            "noise": lambda: rng.randbytes(rng.randrange(200)),
            "malformed": self._malformed,
            "truncated": self._truncated,
            "changed": self._changed,
            "replayed": lambda: rng.choice(self._genuine),
            "oversize": lambda: bytes((rng.choice(list(Kind)),)) + bytes(rng.choice((60_000, 65_536, 70_000))),
            "nested": self._nested,
            "bomb": lambda: self._sealed(self._bomb),
            "wrong key": lambda: self._wrong_key.seal(self._claim(), checksum=False),
            "wrong label": lambda: self._wrong_label.seal(self._claim(), checksum=False),
            "unknown type": lambda: self._sealed(bytes((rng.randrange(14, 244),)) + self._claim()[1:]),
            "255 parts": self._parts,
            "later protocol": self._later_protocol,
            "stray": lambda: self._sealed(encode(self._stray())),
        }
        if victim.encrypted:
            self.kinds["forged"] = lambda: self._sealed(self._claim())

    def source(self) -> tuple[str, int]:
        """Whom the next packet pretends to be from."""
        host = (
            f"10.0.0.{self._rng.randrange(1, 9)}" if self._rng.random() < 0.8 else f"192.0.2.{self._rng.randrange(256)}"
        )
        return host, self._rng.choice((7946, self._rng.randrange(1, 65_536)))

    def _sealed(self, message: bytes) -> bytes:
        return self._plain.seal(message, checksum=self._rng.random() < 0.5)

    def _claim(self) -> bytes:
        """What would change the pool if it were believed."""
        name, incarnation = self._rng.choice("bcdefgx"), self._rng.randrange(2**32 - 3)
        made: list[Message] = [
            Dead(incarnation, name, self._rng.choice((name, "c"))),
            Suspect(incarnation, name, "c"),
            Alive(incarnation, name, self._rng.randbytes(4), 7946, self._rng.randbytes(20), VERSIONS),
        ]
        return encode(self._rng.choice(made))

    def _malformed(self) -> bytes:
        values: list[object] = [None, -1, 2**64 - 1, b"", b"/", b"b", [], {}, True, 1.5, self._rng.randbytes(300)]
        names = ("Incarnation", "Node", "From", "SeqNo", "Addr", "Port", "Target", "Meta", "Vsn", "Nack", "SourceAddr")
        fields = {name: self._rng.choice(values) for name in self._rng.sample(names, 6) if name != "From"}
        # Without an address no presence is believed, and without `From` a name is accused by nobody.
        kind = self._rng.choice((Kind.PING, Kind.INDIRECT_PING, Kind.ACK, Kind.NACK, Kind.ALIVE, Kind.PUSH_PULL))
        return self._sealed(bytes((kind,)) + pack(fields))

    def _truncated(self) -> bytes:
        packet = self._rng.choice(self._genuine)
        return packet[: self._rng.randrange(len(packet))]

    def _changed(self) -> bytes:
        packet = bytearray(self._rng.choice(self._genuine))
        packet[self._rng.randrange(len(packet))] ^= 1 << self._rng.randrange(8)
        return bytes(packet)

    def _nested(self) -> bytes:
        opening = self._rng.choice((b"\x91", b"\x81\xa1a", b"\xdc\xff\xff", b"\xdd\xff\xff\xff\xff"))
        return self._sealed(bytes((self._rng.choice((*range(14), 244)),)) + opening * self._rng.randrange(1, 5000))

    def _parts(self) -> bytes:
        part = self._rng.choice((encode(Ping(1, "me")), encode(Ping(1, "x")), b"", b"\x07\x01", self._bomb[:40]))
        packet = compound([part] * 255)
        return self._sealed(packet if self._rng.random() < 0.7 else packet[: self._rng.randrange(len(packet))])

    def _later_protocol(self) -> bytes:
        versions = (6, 9, 6, *VERSIONS[3:]) if self._rng.random() < 0.5 else (*VERSIONS[:3], 6, 9, 6)
        alive = Alive(2**31, self._rng.choice("bcdefgx"), address_of("10.0.0.9"), 7946, b"", versions)
        return self._sealed(encode(alive))

    def _stray(self) -> Message:
        sequence, target = self._rng.randrange(2**32), self._rng.randbytes(4)
        return self._rng.choice(
            (
                Ack(sequence, self._rng.randbytes(30)),
                Nack(sequence),
                Ping(sequence, self._rng.choice(("me", "x")), target, 53, "b"),
                IndirectPing(sequence, target, 53, "x", True),
                Dead(2**31, "nobody", "b"),
                User(self._rng.randbytes(30)),
            )
        )


def _lzw_bomb() -> bytes:
    """Each code stands for what the one before did and one byte more: 6 KB that claim to be 8 MB."""
    bits = count = 0
    width, high, codes = 9, 257, [256, 97, *range(258, 4095)]
    for code in codes:
        bits |= code << count
        count += width
        if code != 256:
            high += 1
            if high >= 1 << width and width < 12:
                width += 1
    return bits.to_bytes((count + 7) // 8, "little")


def attack(*, packets: int, seed: int, encrypted: bool, label: str) -> Counter[str]:
    """Sends so many packets while the pool goes on; how many of each kind. Fails when anything changed or piled up."""
    victim = Victim(encrypted=encrypted, label=label, seed=seed)
    attacker = Attacker(victim, seed)
    before, sent = victim.beliefs(), Counter[str]()
    kinds = list(attacker.kinds)
    blocks = 0
    for number in range(1, packets + 1):
        kind = attacker._rng.choice(kinds)
        sent[kind] += 1
        victim.node.receive_datagram(attacker.kinds[kind](), attacker.source(), victim.now)
        if number % (PACKETS_PER_S // 10) == 0:
            victim.wait(0.1)
            assert victim.beliefs() == before, f"seed {seed}: packet {number} ({kind}) or one before changed the pool"
            if number * 10 <= packets:
                blocks = sys.getallocatedblocks()
    grown = sys.getallocatedblocks() - blocks
    assert grown < BLOCKS_MAX, f"seed {seed}: {grown} objects more than after the first tenth"
    return sent
