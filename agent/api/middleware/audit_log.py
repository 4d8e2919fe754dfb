"""The audit log of this agent's HTTP API: each request's token, endpoint, source address and outcome."""

from collections.abc import Sequence

import msgspec

from agent.api.common.json_forms import rfc3339
from agent.cluster.state.guard import AuthorizerLookup
from agent.common.http.messages import USER_HEADER, ApiResponse
from agent.common.http.shown import loggable_target
from agent.common.rpc.calls import Principal
from agent.system.logs.lines import LineWriter
from agent.system.logs.targets import LogFile, RotatedFile
from agent.system.runtime import Runtime
from mesh.acl.secrets import HIDDEN
from mesh.errors import CODE_HEADER, Code, ConfigError
from mesh.http.head import RequestHead

_DONE = 200
_SECRET_CHARS_MIN = 32  # shorter secrets could be ordinary words, so paths are not searched for them
_DENIAL_STATUSES = (401, 403)


class AuditLog:
    """A writer of JSON lines in the format of Consul Enterprise's `OperationComplete` events.

    Secrets, query strings and bodies are never logged. Requests do not wait for the disk; write failures are reported
    in the agent's log.
    """

    def __init__(self, files: Sequence[LogFile], authorizers: AuthorizerLookup, runtime: Runtime) -> None:
        """Open the audit log files. Raise ConfigError if one of them cannot be written.

        `authorizers` is the ACL resolver, which is used to look up the accessor ID of each request's token.
        """
        self._lookup = authorizers
        self._runtime = runtime
        self._writers: list[LineWriter] = []
        for one in files:
            target = RotatedFile(one, runtime.unix_time_s, name="audit log")
            try:
                target.write(())
            except OSError as error:
                raise ConfigError(f"audit: {one.path} cannot be written: {error.strerror}") from error
            self._writers.append(LineWriter(target, notice=self._notice))

    def note(self, head: RequestHead, token: str, client: str, response: ApiResponse) -> None:
        """Write an audit log entry for a completed request.

        `token` is its ACL secret, and `client` its source address.
        """
        authorizer = self._lookup.known(Principal(token or self._lookup.default_token()))
        headers = dict(head.headers)
        denied = response.status in _DENIAL_STATUSES or (CODE_HEADER, Code.PERMISSION_DENIED) in response.headers
        path = head.path.decode("utf-8", "backslashreplace")
        if len(token) >= _SECRET_CHARS_MIN:
            path = path.replace(token, HIDDEN)
        auth = {"accessor_id": "" if authorizer is None else authorizer.accessor}
        if user := dict(response.headers).get(USER_HEADER) or (authorizer and authorizer.actual.user):
            auth["user"] = user
        payload = {
            "id": self._runtime.new_uuid(),
            "version": "1",
            "type": "HTTPEvent",
            "auth": auth,
            "request": {
                "operation": head.method.decode("latin-1"),
                "endpoint": loggable_target(path, succeeded=response.status == _DONE),
                "remote_addr": client,
                "user_agent": headers.get(b"user-agent", b"").decode("latin-1"),
                "host": head.authority.decode("latin-1"),
            },
            "response": {"status": str(response.status)},
            "allowed": not denied,
            "stage": "OperationComplete",
        }
        self.write("audit", payload)

    def write(self, event_type: str, payload: object) -> None:
        """Write an event."""
        line = self._line(event_type, payload)
        for writer in self._writers:
            writer.write(line)

    def close(self) -> None:
        """Flush the pending lines and close the writers."""
        for writer in self._writers:
            writer.close()

    def _line(self, event_type: str, payload: object) -> str:
        created_at = rfc3339(self._runtime.unix_time_s())
        event = {"created_at": created_at, "event_type": event_type, "payload": payload}
        return msgspec.json.encode(event).decode()

    def _notice(self, text: str) -> str:
        return self._line("gap", {"reason": text})
