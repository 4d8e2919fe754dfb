"""What the audit log says of a request, and what becomes of it when the disk does not take it."""

import json
import logging
import stat
import time

import pytest

from agent.api.middleware.audit_log import AuditLog
from agent.cluster.state.guard import AuthorizerLookup
from agent.common.http.messages import ApiResponse
from agent.system.logs.targets import LogFile
from agent.system.runtime import Runtime
from mesh.acl.authorizer import ALLOW_ALL, AclAuthorizer
from mesh.acl.usage import Usage
from mesh.errors import CODE_HEADER, Code, ConfigError
from mesh.http.head import RequestHead
from tests.support.host.deadlines import DEADLINE_S


class One:
    """A resolver that knows one secret."""

    mode = "deny"

    def known(self, secret: str) -> AclAuthorizer | None:
        return AclAuthorizer((), accessor="an-accessor") if secret == "secret" else None

    async def authorizer(self, secret: str) -> AclAuthorizer:
        return ALLOW_ALL


HEAD = RequestHead(b"GET", b"/v1/kv/a", b"token=secret", b"localhost:8500", ((b"user-agent", b"curl"),))


def log_to(path: str, **fields: object) -> AuditLog:
    return AuditLog([LogFile(path=path, **fields)], AuthorizerLookup(One(), Usage()), Runtime())


def test_an_audit_line_has_the_caller_action_and_source_and_no_secret(tmp_path):
    path = tmp_path / "audit.json"
    log = log_to(str(path), mode=0o600)
    log.note(HEAD, "secret", "10.0.0.1", ApiResponse(200))
    log.note(HEAD, "", "10.0.0.2", ApiResponse(403))
    log.note(HEAD, "secret", "", ApiResponse(409, headers=((CODE_HEADER, Code.PERMISSION_DENIED),)))
    deleted = RequestHead(b"DELETE", b"/v1/acl/token/5ec3e700-secret", None, b"localhost:8500", ())
    log.note(deleted, "secret", "10.0.0.1", ApiResponse(404))  # it was no accessor
    log.close()
    text = path.read_text()
    events = [json.loads(line)["payload"] for line in text.splitlines()]
    assert [(one["auth"]["accessor_id"], one["allowed"]) for one in events] == [
        ("an-accessor", True), ("", False), ("an-accessor", False), ("an-accessor", True),
    ]  # fmt: skip
    assert events[0]["request"] == {
        "operation": "GET", "endpoint": "/v1/kv/a", "remote_addr": "10.0.0.1", "user_agent": "curl",
        "host": "localhost:8500",
    }  # fmt: skip
    assert "secret" not in text
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_full_disk_is_logged_as_an_error_and_blocks_no_request(caplog):
    log = log_to("/dev/full")
    with caplog.at_level(logging.ERROR, logger="mesh.log"):
        log.note(HEAD, "", "10.0.0.1", ApiResponse(200))
        until = time.monotonic() + DEADLINE_S
        while not caplog.records and time.monotonic() < until:
            time.sleep(0.01)
    log.close()
    assert "audit log /dev/full: [Errno 28] No space left on device" in caplog.text


def test_a_file_that_cannot_be_written_stops_the_start(tmp_path):
    with pytest.raises(ConfigError, match=r"audit: .* cannot be written: No such file or directory"):
        log_to(str(tmp_path / "missing" / "audit.json"))
