"""Snapshot archives in Consul's format, for contents that Consul 1.7.3 cannot produce, and for large ones."""

import hashlib
import io
import json
import struct
import tarfile
from collections.abc import Iterable

import msgpack

Record = tuple[int, object]

_UNIX_EPOCH_S = 62_135_596_800  # seconds from the year 1


def packed(value: object) -> bytes:
    """Encode as Consul does, with one type for strings and bytes."""
    return bytes(msgpack.packb(value, use_bin_type=False))


def state_of(records: Iterable[Record]) -> bytes:
    return packed({"LastIndex": 7}) + b"".join(bytes([record_type]) + packed(value) for record_type, value in records)


def archive_of(records: Iterable[Record], *, altered: bool = False) -> bytes:
    state = state_of(records)
    meta = json.dumps({"Version": 1, "ID": "1-7-0", "Index": 7, "Term": 1, "Configuration": {}, "Size": len(state)})
    files = {"meta.json": meta.encode(), "state.bin": state}
    files["SHA256SUMS"] = "".join(
        f"{hashlib.sha256(data).hexdigest()}  {name}\n" for name, data in files.items()
    ).encode()
    if altered:
        files["state.bin"] = state[:-1] + bytes([state[-1] ^ 1])
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz", compresslevel=1) as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return archive.getvalue()


def uuid_of(number: int, first: str = "aaaaaaaa") -> str:
    return f"{first}-0000-4000-8000-{number:012d}"


def go_time(unix_time_s: float) -> bytes:
    return struct.pack(">BqIh", 1, int(unix_time_s) + _UNIX_EPOCH_S, round(unix_time_s % 1 * 1e9), -1)


def key_record(key: str | bytes, value: bytes, **more: object) -> Record:
    return 2, {"Key": key, "Value": value, "Flags": 0, "Session": "", "LockIndex": 0, "ModifyIndex": 3, **more}


def policy_record(number: int, name: str, rules: str) -> Record:
    return 19, {"ID": uuid_of(number), "Name": name, "Rules": rules, "Datacenters": None, "Hash": b"\xff", "Syntax": 0}


def token_record(number: int, policies: Iterable[int] = (), expires_at_s: float = 0.0, **more: object) -> Record:
    return 17, {
        "AccessorID": uuid_of(number),
        "SecretID": uuid_of(number, "5ec2e700"),
        "Policies": [{"ID": uuid_of(one), "Name": "stale"} for one in policies],
        "CreateTime": go_time(1e9),
        "ExpirationTime": go_time(expires_at_s) if expires_at_s else None,
        "Hash": b"\xff",
        **more,
    }


def entry_record(kind: str, entry: object) -> Record:
    return 22, packed(kind) + packed({"Op": "", "Datacenter": "", "Entry": entry})
