"""What goes over the wire is what the previous release sends and understands."""

import msgspec
import pytest

from agent.common.rpc.calls import (
    CALLS,
    ApplyCall,
    ArchiveCall,
    BootstrapCall,
    ConfigureCaCall,
    EdgesGatherCall,
    EdgesPollCall,
    ElsewhereCall,
    EventCall,
    KeyringCall,
    ListServers,
    OperatorCall,
    PlacesCall,
    ReadCall,
    RenewSessionCall,
    SignLeafCall,
    StatusCall,
    decode_result,
    encode_result,
    is_unsafe_to_retry,
)
from mesh.model.command import Applied, KvDelete
from mesh.model.query import GetCaRoots, ReadOptions
from mesh.model.security.ca import CaConfig

KV_DELETE = {"type": "KvDelete", "key": "k", "recurse": False, "cas_index": None}
DEFAULTS = {"min_index": 0, "wait_s": 300.0, "consistency": "default", "max_stale_s": None}
FIRST = [b"", 0, None]
SENT = [
    (ApplyCall(KvDelete("k")), {"type": "apply", "command": KV_DELETE, "forwarded": False}),
    (
        ReadCall(GetCaRoots(), ReadOptions(), forwarded=True),
        {"type": "read", "query": {"type": "GetCaRoots"}, "options": DEFAULTS, "part": FIRST, "forwarded": True},
    ),
    (SignLeafCall(b"x", forwarded=True), {"type": "sign_leaf", "csr_der": b"x", "forwarded": True}),
    (RenewSessionCall("s"), {"type": "renew_session", "session_id": "s", "forwarded": False}),
    (StatusCall(), {"type": "status"}),
    (BootstrapCall(), {"type": "bootstrap"}),
    (
        EdgesPollCall("n"),
        {
            "type": "edges_poll",
            "node": "n",
            "answers": 0,
            "listeners": [],
            "reports": [],
            "signals": None,
            "tapped": None,
            "hold_s": 60.0,
            "proxies": None,
            "outdated": None,
            "is_partial": False,
            "errors": [],
            "proxy_keys": [],
            "forwarded": False,
        },
    ),
    (
        EdgesGatherCall(1.5),
        {"type": "edges_gather", "since_s": 1.5, "towards": "", "signals": None, "tap": None}
        | {"proxies": False, "outdated": None, "flushes_pairs": False, "proxy_keys": None, "services": []}
        | {"forwarded": False},
    ),
    (
        OperatorCall(ListServers(stale=True)),
        {"type": "operator", "action": {"type": "list_servers", "stale": True}, "forwarded": False},
    ),
    (
        ArchiveCall("a", 5),
        {"type": "archive", "archive_id": "a", "offset": 5, "stale": False, "encrypts": False, "forwarded": False},
    ),
    (ElsewhereCall("dc2", b"x"), {"type": "elsewhere", "datacenter": "dc2", "body": b"x", "forwarded": False}),
    (EventCall("e", b"x"), {"type": "event", "name": "e", "payload": b"x"}),
    (
        KeyringCall("list-keys", here_only=True),
        {"type": "keyring", "action": "list-keys", "key": b"", "relay_factor": 0, "here_only": True}
        | {"skips_failed": False},
    ),
    (PlacesCall(), {"type": "places"}),
]


@pytest.mark.parametrize(("call", "fields"), SENT, ids=lambda value: type(value).__name__)
def test_the_wire_format_of_calls_is_stable(call, fields):
    data = msgspec.msgpack.encode(fields)
    assert CALLS.encode(call) == data
    assert CALLS.decode(data) == call


def test_only_calls_with_side_effects_are_at_most_once():
    write, poll = ApplyCall(KvDelete("k")), EdgesPollCall("n")
    assert is_unsafe_to_retry(CALLS.encode(write))
    assert is_unsafe_to_retry(CALLS.encode(ElsewhereCall("dc2", CALLS.encode(write))))
    assert not is_unsafe_to_retry(CALLS.encode(ReadCall(GetCaRoots(), ReadOptions())))
    assert not is_unsafe_to_retry(CALLS.encode(poll))  # it waits for a minute
    assert not is_unsafe_to_retry(b"of a later version")


def test_responses_are_typed_by_their_call():
    call = ApplyCall(KvDelete("k"))
    assert decode_result(call, encode_result(call, Applied(3))) == Applied(3)
    for data in (b"", msgspec.msgpack.encode(None)):  # servers say nothing in either way
        assert decode_result(EventCall("e", b""), data) is None
        assert decode_result(ConfigureCaCall(CaConfig()), data) is None
