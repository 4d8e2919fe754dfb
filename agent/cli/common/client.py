"""The CLI's client for an agent's HTTP API. Every failure becomes an error message with a suggested next step."""

import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NoReturn
lazy import ssl

import click

from agent.cli.common import installation
from agent.cli.common.context import CA_PEM, context_file, stored_context
from agent.cli.common.flags import API_FLAGS, is_true
from agent.cli.common.input_errors import input_errors
from agent.cli.common.platform import IS_LINUX
from agent.cli.common.signals import ended_by_reader
from agent.common.http.api_basics import PROBE_HEADER, ApiError
from agent.common.http.api_client import TOKEN_HEADER, Client, Params, is_filtered
from agent.common.parsing.secret_files import parse_secret, read_secret, token_file_warning
from agent.system.net.blocking_http import CONNECT_TIMEOUT_S, Response, Session, TransportError
from agent.system.variables import PREFIXES, read_variable, variable_names
from mesh.errors import OUTAGES, Code, CodedError, ConfigError, Unreachable
from mesh.model.security.users import API_SERVER_NAME
lazy from agent.common.parsing.pem_files import load_cas, load_chain
lazy from agent.system.net.external_tls import external_context

# A write may wait for an election (7 s at the server) and `join` for several unreachable addresses.
_RESPONSE_TIMEOUT_S = 60.0
_FIND_S = 5.0  # for the agent to name its token's file
_TOKEN_FILE = "/v1/internal/host-token-file"
_DATE_ERRORS = (9, 10)  # X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED

LOCAL_ADDRESS = API_FLAGS["http-addr"].default  # the only one that gets the stored token

FIRST_CLIENT = "mesh.client"  # in click's `meta`: the first result of `connect`

_TOKEN_HINT = ".\nPass an ACL token with the required permissions in -token, -token-file or MESH_HTTP_TOKEN."
_LOGIN_HINT = (
    ".\nCheck the bearer token against `mesh acl auth-method read -name=NAME` and `mesh acl binding-rule list`."
)
# With ACLs on, `mesh join` and `mesh members` need a server themselves, to resolve the caller's token.
_NO_SERVER_HINT = ".\nNo server responds to this client agent, which needs one to check your ACL token."
# Hints to append to API errors, by their code. Many errors must keep Consul's exact text.
_HINTS: Mapping[str, str] = {
    Code.NO_SERVERS: (
        ".\nNo server responds to this client agent. Check that the servers run and are reachable; `mesh check` names "
        "the cause."
    ),
    Code.ACL_BOOTSTRAPPED: ".",  # the error includes its own advice
    Code.ACL_NOT_BOOTSTRAPPED: ".\nRun `mesh acl bootstrap` to create the first token.",
    Code.PERMISSION_DENIED: _TOKEN_HINT,
    Code.ACL_OBJECT_NOT_FOUND: ".\nRun the `list` subcommand to see the existing ones.",
    Code.ACL_LINK_NOT_FOUND: ".\nSee `mesh acl policy list` and `mesh acl role list`.",
    Code.AUTH_METHOD_NOT_FOUND: ".\nSee `mesh acl auth-method list`.",
    Code.UNKNOWN_TOKEN: ".\nThe ACL token is unknown: it is mistyped, has expired or was deleted.",
    Code.ACL_DISABLED: ".\nACLs are off in this cluster. Turn them on with `mesh acl mode warn`.",
    Code.GOSSIP_NOT_ENCRYPTED: ".\nGossip is not encrypted. Start agents with -encrypt and a key from `mesh keygen`.",
    Code.JOIN_FAILED: ".\nCheck that an agent is running there, and use its gossip port (default 8301).",
    Code.ENTRY_NOT_FOUND: ".\nSee `mesh config list -kind=KIND`.",
    Code.INVALID_SESSION: ".\nThe session may have expired. Create a new one with PUT /v1/session/create.",
    Code.UNKNOWN_ENDPOINT: (
        ".\nThis agent runs Consul, or a version of Mesh that lacks this endpoint. "
        "`mesh members` shows each agent's version."
    ),
    Code.SERVICE_NOT_FOUND: "\nServices are registered per agent; /v1/agent/services lists this agent's services.",
    Code.UNKNOWN_KIND: (
        ".\nCommon kinds are service-defaults, proxy-defaults, service-intentions, service-router, "
        "service-splitter and service-resolver."
    ),
    Code.RESOURCE_NOT_FOUND: ".\n`mesh get` lists all resources.",
    Code.INTENTION_NOT_FOUND: ".\n`mesh intention list` shows all intentions.",
    Code.NODE_NOT_FOUND: ".\n`mesh members` lists all nodes.",
    Code.RAFT_PEER_NOT_FOUND: ".\n`mesh operator raft list-peers` lists the Raft peers.",
    Code.NO_OTHER_VOTER: ".\n`mesh operator raft list-peers` shows the voters.",
    Code.UNKNOWN_FIELD: ".\nCheck the spelling; /v1/openapi.json lists the fields of every request.",
    Code.NO_LEADER: (
        ".\nAn election is in progress, a majority of the servers is not running, or a new cluster is waiting "
        "for more servers (-bootstrap-expect). Check `mesh members`."
    ),
}

Json = None | bool | int | float | str | list["Json"] | dict[str, "Json"]


class CallFailed(CodedError):
    """A failed API request. The message gives the cause and the next step."""


class ErrorResponse(CallFailed, ApiError):
    """An API request that got an error status."""


class Api:
    """A client for one agent's HTTP API. By default, a failure prints to stderr and exits with `failure_status`."""

    def __init__(self, http: Session, shown: str, defaults: dict[str, str], *, failure_status: int = 1) -> None:
        self._http = http
        self._shown = shown
        self._client = Client(http, defaults)
        self._failure_status = failure_status

    @property
    def address(self) -> str:
        """The agent's URL, or its `unix://` address."""
        return self._shown if self._shown.startswith("unix://") else self._http.url

    @property
    def given_address(self) -> str:
        """The address as the flag or the context has it."""
        return self._shown

    @property
    def gateway(self) -> tuple[str, int] | None:
        """The host and the port of the mesh gateway through which the API is reached, if any."""
        return self.host_and_port if self._http.headers["Host"] == API_SERVER_NAME else None

    @property
    def host_and_port(self) -> tuple[str, int]:
        return self._http.host, self._http.port

    @property
    def has_token(self) -> bool:
        return TOKEN_HEADER in self._http.headers

    def request_bytes(self, method: str, target: str) -> bytes:
        """Return a request without a body, with this client's token, for a connection of its own."""
        return self._http.head(method, target, {"Connection": "close", "Accept-Encoding": "identity"})

    def sends_token(self, secret: str) -> bool:
        return self._http.headers.get(TOKEN_HEADER) == secret

    def trust(self, ca_pem: str) -> None:
        """Trust these CA certificates too, for new HTTPS connections."""
        if self._http.tls is not None:
            self._http.tls.load_verify_locations(cadata=ca_pem)

    @property
    def is_loopback(self) -> bool:
        """True if the agent's address is a loopback address or a Unix socket."""
        host = self._http.host
        return host in ("localhost", "::1") or re.fullmatch(r"127(\.[0-9]+){1,3}", host) is not None

    @property
    def is_here(self) -> bool:
        """True if the agent runs on this host. A loopback address in a context, or without Linux, is a tunnel."""
        return IS_LINUX and self.is_loopback and not _context_for(self._shown)

    @property
    def uses_stored_token(self) -> bool:
        """True if requests carry the ACL token that `mesh init`, `mesh join` or the agent has stored."""
        return self._http.headers.get(TOKEN_HEADER) in {installation.stored_token(), installation.host_token()} - {""}

    @property
    def uses_host_token(self) -> bool:
        return self._http.headers.get(TOKEN_HEADER) == installation.host_token() != ""

    def _falls_back(self, error: ApiError, path: str) -> bool:
        """Switch to the host's token if the operator's stored one has ended or needs a server. Return True if so."""
        needs_server = error.code in OUTAGES and path.startswith("/v1/agent/")
        is_implicit = self._http.before_request is require_installed_agent  # no token or context was specified
        if not is_implicit or not (needs_server or error.code == Code.UNKNOWN_TOKEN):
            return False
        own, sent = installation.host_token(), self._http.headers.get(TOKEN_HEADER)
        if own in ("", sent) or sent != installation.stored_token():
            return False
        self.use_token(own)
        return True

    def use_token(self, secret: str) -> None:
        """Send this ACL token with all further requests."""
        self._http.headers[TOKEN_HEADER] = secret

    @contextmanager
    def timeout(self, timeout_s: float) -> Iterator[None]:
        """Give the requests of a block another timeout."""
        former, self._http.timeout_s = self._http.timeout_s, timeout_s
        try:
            yield
        finally:
            self._http.timeout_s = former

    @contextmanager
    def probing(self) -> Iterator[None]:
        """Keep the requests of a block out of the permissions that ACL mode `warn` records as needed."""
        is_nested, self._http.headers[PROBE_HEADER] = PROBE_HEADER in self._http.headers, "true"
        try:
            yield
        finally:
            if not is_nested:
                del self._http.headers[PROBE_HEADER]

    def get(self, path: str, params: Params | None = None) -> Json:
        """Send a GET request and return the decoded JSON response."""
        response = self.call("GET", path, params)
        self._warn_if_filtered(response)
        return self._decode_response(response)

    def aside(self, path: str, params: Params | None = None) -> Json:
        """Send a GET request for information that the command can do without, and return the decoded JSON.

        Return None instead of exiting if the request fails. Also return None if ACLs filtered the response.
        """
        try:
            with self.probing():
                response = self.attempt("GET", path, params)
        except CallFailed:
            return None
        return None if is_filtered(response) else self._decode_response(response)

    def get_or_none(self, path: str, params: Params | None = None) -> Json:
        """Send a GET request and return the decoded JSON response, or None for a 404."""
        response = self.call("GET", path, params, accept=(404,))
        self._warn_if_filtered(response)
        return None if response.status_code == 404 else self._decode_response(response)

    def put(self, path: str, params: Params | None = None, *, body: bytes | Json = b"") -> Json:
        """Send a PUT request and return the decoded JSON response, or None if it is empty."""
        response = self.call("PUT", path, params, body=body)
        return self._decode_response(response) if response.content.strip() else None

    def delete(self, path: str, params: Params | None = None) -> Json:
        """Send a DELETE request and return the decoded JSON response, or None if it is empty."""
        response = self.call("DELETE", path, params)
        return self._decode_response(response) if response.content.strip() else None

    def call(
        self,
        method: str,
        path: str,
        params: Params | None = None,
        *,
        body: bytes | Json = b"",
        accept: Sequence[int] = (),
    ) -> Response:
        """Send a request and return the raw response. Exit if the status is neither 2xx nor in `accept`."""
        try:
            return self.attempt(method, path, params, body=body, accept=accept)
        except CallFailed as error:
            self.fail(str(error))

    def attempt(
        self,
        method: str,
        path: str,
        params: Params | None = None,
        *,
        body: bytes | Json = b"",
        accept: Sequence[int] = (),
    ) -> Response:
        """Send a request and return the raw response. Raise CallFailed if the status is neither 2xx nor in `accept`."""
        try:
            return self._client.call(method, path, body, params, accept=accept)
        except ApiError as error:
            if self._falls_back(error, path):
                return self.attempt(method, path, params, body=body, accept=accept)
            raise self._error_for(error, path) from None
        except Unreachable as error:
            text = f"{method} {path} at {self._shown} failed: {_reason(error)}. Is that the port of its HTTP API?"
            if _failure(error).is_timeout:
                text = f"{method} {path} timed out; check whether the agent at {self._shown} is overloaded or stopped"
            raise self._unreachable_error(error, text) from error

    def _warn_if_filtered(self, response: Response) -> None:
        """Print a note to stderr if the response is empty and ACL filtering may be the reason."""
        if response.content.strip() not in (b"", b"[]", b"{}"):
            return
        if TOKEN_HEADER in self._http.headers:
            is_cut = is_filtered(response)
        else:
            try:
                is_cut = self.attempt("GET", "/v1/acl/mode").json()["Mode"] == "deny"
            except CallFailed, ValueError, LookupError, TypeError:
                return  # Consul
        if is_cut:
            click.echo(f"Note: results may be filtered by ACLs{_TOKEN_HINT}", err=True)

    def _unreachable_error(self, error: Unreachable, text: str) -> CallFailed:
        """Return the error for a failed connection attempt, or one with `text` for a later failure."""
        failure = _failure(error)
        if problem := clock_problem(_cause(error)):
            return CallFailed(f"TLS handshake with {self._shown} failed: {problem}")
        if self.gateway and isinstance(_cause(error), ssl.SSLCertVerificationError):
            text = f"the gateway at {self._shown} is not trusted: {_reason(error)}. If the cluster's CA has changed, "
            return CallFailed(f"{text}run `mesh context set -gateway` with its new fingerprint")
        if self.gateway and failure.is_connected and failure.is_timeout:
            text = f"the gateway at {self._shown} did not respond in time. The cluster's servers or your network may "
            return CallFailed(f"{text}be down; try again, or ask an operator to run `mesh check`")
        if self.gateway:
            text = f"cannot reach the gateway at {self._shown}: {_reason(error)}. Check the network, and that the "
            return CallFailed(f"{text}gateway is running with `mesh gateway -users`")
        if failure.is_connected or failure.is_timeout:
            return CallFailed(text)
        if isinstance(_cause(error), ssl.SSLError):
            text = (
                f"TLS handshake with the agent at {self._shown} failed: {_reason(error)}. Check the HTTPS port "
                "and -ca-file."
            )
            return CallFailed(text)
        return CallFailed(f"cannot connect to the agent at {self._shown}: {_reason(error)}.\n{self._connect_advice()}")

    def _connect_advice(self) -> str:
        """Return the next step for an agent that accepts no connection. Only a host without Mesh is told of -dev."""
        other = "set its address with -http-addr or MESH_HTTP_ADDR."
        if _context_for(self._shown):
            return f"Check the network or the tunnel. The address is in {context_file()}; see `mesh context -h`."
        if not IS_LINUX:
            return f"Store a remote agent's address with `mesh context set`, or {other}"
        if not self.is_here:
            return f"Check that the agent runs and listens there (client_addr), or {other}"
        if advice := installation.start_advice():
            return advice if self._shown == LOCAL_ADDRESS else f"Check that address, or leave it out. {advice}"
        return (
            "If this host's agent has stopped, start it again with the same command. If you are new to Mesh, try "
            f"`mesh agent -dev`. For another agent, {other}"
        )

    def _error_for(self, error: ApiError, path: str) -> CallFailed:
        response, code = error.body or path, error.code
        hint = _HINTS.get(code, "")
        if path.startswith("/v1/agent/") and code in (Code.NO_SERVERS, Code.ACL_MODE_UNKNOWN):
            hint = f"{_NO_SERVER_HINT} Check {installation.offline_advice()}."
        elif code == Code.PERMISSION_DENIED and path in ("/v1/acl/login", "/v1/acl/logout"):  # they need no permission
            hint = _LOGIN_HINT if path == "/v1/acl/login" else ".\nDelete other tokens with `mesh acl token delete`."
        elif code == Code.PERMISSION_DENIED and path.startswith("/v1/acl/oidc/"):
            hint = ""
        elif code == Code.UNKNOWN_ENDPOINT and self.gateway:
            hint = ".\nA gateway serves only `mesh login`, `logout`, `forward` and `run`. Pass an agent's -http-addr."
        elif code == Code.UNKNOWN_TOKEN and self.uses_stored_token:
            hint = ".\nThe {}; {}.".format(*installation.unknown_stored_token())
        elif code == Code.UNKNOWN_TOKEN and _context_for(self._shown):
            hint += " `mesh context set` stores another one."
        elif code == Code.PERMISSION_DENIED and self._shown == LOCAL_ADDRESS and installation.needs_root():
            hint += " As root, commands use this host's own token."
        if response.endswith("?"):
            hint = hint.removeprefix(".")
        elif hint:
            response = response.removesuffix(".")
        # As in Consul, 500 is also the status of a request that the agent declines on purpose.
        verb = "reports" if error.status in (400, 500) else f"answered {error.status}"
        text = f"the agent at {self._shown} {verb}: {response}{hint}"
        return ErrorResponse(text, error.status, error.body, code, error.position)

    def lines(self, path: str, params: Params | None = None, *, endless: bool = False) -> Iterator[str]:
        """Send a GET request and yield the non-empty lines of the response as they arrive.

        Exit if the request fails or standard output is closed. If `endless` is true, there is no read timeout.
        """
        try:
            with ended_by_reader():
                yield from self.stream(path, params, endless=endless)
        except CallFailed as error:
            self.fail(str(error))

    def stream(
        self, path: str, params: Params | None = None, *, endless: bool = False, timeout_s: float = _RESPONSE_TIMEOUT_S
    ) -> Iterator[str]:
        """Send a GET request and yield the non-empty lines of the response as they arrive.

        Raise CallFailed if the request fails. `timeout_s` is the read timeout, which does not apply if `endless`.
        """
        try:
            with self._client.stream("GET", path, None, params, timeout_s=None if endless else timeout_s) as response:
                yield from filter(None, response.iter_lines())
        except ApiError as error:
            if not self._falls_back(error, path):
                raise self._error_for(error, path) from None
            yield from self.stream(path, params, endless=endless, timeout_s=timeout_s)
        except Unreachable as error:
            text = f"the connection to the agent at {self._shown} ended: {_reason(error)}"
            raise self._unreachable_error(error, text) from error

    def fail(self, message: str) -> NoReturn:
        """Print the message to stderr and exit with `failure_status`."""
        click.echo(f"Error: {message}", err=True)
        raise SystemExit(self._failure_status)

    def _decode_response(self, response: Response) -> Json:
        try:
            result: Json = response.json()
        except ValueError:
            self.fail(
                f"the response from {self._shown} is not JSON; check that this is the address of a Mesh or Consul agent"
            )
        return result


def print_warnings(response: Response, printed: Sequence[str] = ()) -> None:
    """Print the notices in the `Warning` headers of a response to stderr, except those in a `printed` message."""
    for notice in notices_in(response.headers.get("Warning", "")):
        if not any(notice in one for one in printed):
            click.echo(f"Warning: {notice}", err=True)


def notices_in(warnings: str) -> list[str]:
    """Return the agent's notices in the joined `Warning` headers. A proxy may have added warnings of its own."""
    return [re.sub(r"\\(.)", r"\1", text) for text in re.findall(r'299 - "((?:[^"\\]|\\.)*)"', warnings)]


def clock_problem(error: BaseException) -> str:
    """Return the advice for a certificate that is not valid at this computer's time, or "" for any other error."""
    if not isinstance(error, ssl.SSLCertVerificationError) or error.verify_code not in _DATE_ERRORS:
        return ""
    now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
    return f"{error.verify_message} by this computer's clock, which shows {now}. If that is wrong, correct the clock"


def _failure(error: Unreachable) -> TransportError:
    assert isinstance(error.__cause__, TransportError)
    return error.__cause__


def _cause(error: Exception) -> BaseException:
    cause: BaseException = error
    while cause.__cause__ is not None or cause.__context__ is not None:
        cause = cause.__cause__ or cause.__context__ or cause
    return cause


def _reason(error: Exception) -> str:
    cause = _cause(error)
    if isinstance(cause, OSError) and cause.strerror:
        return cause.strerror.lower()
    return str(cause).removesuffix(".") or type(cause).__name__


def connect(*, failure_status: int = 1, answer_timeout_s: float = _RESPONSE_TIMEOUT_S) -> Api:
    """Create a client for the agent that the current command's flags and the environment specify."""
    address = agent_address()
    api = Api(http_client(address, answer_timeout_s), address, default_params(), failure_status=failure_status)
    click.get_current_context().meta.setdefault(FIRST_CLIENT, api)
    return api


def unverified_gateway(address: str) -> Api:
    """Create a client for a gateway whose CA is not known yet. It sends no credentials."""
    context = external_context(system_cas=False)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        http = Session(address, CONNECT_TIMEOUT_S, tls=context, server_name=API_SERVER_NAME)
    except ValueError as error:
        raise click.BadParameter(f"{address!r} is not a valid address: {error}", param_hint="-gateway") from error
    http.headers["Host"] = API_SERVER_NAME
    click.get_current_context().call_on_close(http.close)
    return Api(http, address, {})


def agent_address() -> str:
    """Return the value of -http-addr, or else the stored address, or else the default."""
    return given_setting("http-addr") or stored_context().get("http-addr") or LOCAL_ADDRESS


def _context_for(address: str) -> dict[str, str]:
    """Return the stored context if it is the one for this address, or else {}."""
    stored = stored_context()
    return stored if stored.get("http-addr") == address else {}


def default_params() -> dict[str, str]:
    """Return the query parameters that the current command's flags add to every request."""
    parameters = {"datacenter": "dc", "namespace": "ns", "partition": "partition"}
    defaults = {parameter: setting(flag) for flag, parameter in parameters.items() if setting(flag)}
    if click.get_current_context().params.get("stale"):
        defaults["stale"] = ""
    return defaults


def http_client(address: str, answer_timeout_s: float, *, prefix: str = "") -> Session:
    """Create an HTTP client with the token and TLS settings of the current command, which closes it at its end.

    With a `prefix`, the settings come only from the flags whose names start with it, and not from the environment.
    """
    scheme, _, rest = address.rpartition("://")
    flag = f"-{prefix}http-addr"
    if scheme not in ("", "http", "https", "unix"):
        raise click.BadParameter(f"{address!r} is neither host:port, http(s):// nor unix://", param_hint=flag)
    is_secure = scheme == "https" or (not prefix and _is_on("HTTP_SSL", otherwise=False))
    base_url = f"{'https' if is_secure else 'http'}://"
    base_url += "localhost" if scheme == "unix" else f"127.0.0.1{rest}" if rest.startswith(":") else rest
    tls = _tls_context(prefix) if is_secure else None
    given = acl_token(prefix)
    server_name = setting(f"{prefix}tls-server-name").partition(":")[0]  # it may be an address
    try:
        path = rest if scheme == "unix" else None
        http = Session(base_url, answer_timeout_s, tls=tls, server_name=server_name, socket_path=path)
    except ValueError as error:
        advice = f"; for a Unix socket, write unix://{address}" if address.startswith("/") else ""
        raise click.BadParameter(f"{address!r} is not a valid address: {error}{advice}", param_hint=flag) from error
    click.get_current_context().call_on_close(http.close)
    name, _, password = ("" if prefix else read_variable("HTTP_AUTH")).partition(":")
    if name:
        http.authenticate(name, password)
    if token := given or ("" if prefix else _stored_token(address, http)):
        http.headers[TOKEN_HEADER] = token
        if not given and not _context_for(address):
            http.before_request = require_installed_agent
    # The gateway relays to loopback, where the agent rejects public names.
    if server_name and server_name == API_SERVER_NAME:
        http.headers["Host"] = server_name
    return http


def _stored_token(address: str, http: Session) -> str:
    """Return the ACL token that was stored for this address, by the user or with this host's agent."""
    if stored := _context_for(address):
        return stored.get("token", "")
    if address != LOCAL_ADDRESS:
        return ""
    if IS_LINUX and not installation.stored_token():
        _find_host_token(http)
    return installation.stored_token()


def _find_host_token(http: Session) -> None:
    """Ask an agent with a data directory of its own where it stores the host's token. Any failure leaves none."""
    with suppress(TransportError, ValueError), closing(http.send("GET", _TOKEN_FILE, {}, b"", _FIND_S)) as response:
        response.read()
        if response.is_success and isinstance(path := response.json(), str) and path.endswith("/host-token"):
            (user,) = installation.listening_users(http.port)
            click.get_current_context().meta[installation.OWN_AGENT] = Path(path), user


def require_installed_agent(port: int) -> None:
    """Raise TransportError unless the agent's user listens. While the agent is down, any user can take its port."""
    users = installation.listening_users(port)
    if not users:
        raise TransportError("Connection refused", is_connected=False)
    if others := users - installation.agent_users():
        raise TransportError(f"user {min(others)} listens there, so the stored token was not sent", is_connected=False)


def setting(name: str) -> str:
    """Return the value of the flag `name`, falling back to its environment variables, the context, and then ""."""
    return given_setting(name) or _context_for(agent_address()).get(name, "")


def given_setting(name: str) -> str:
    """Return the value of the flag `name` or of its environment variables, or ""."""
    return _flag(name) or _variable(name)


def _flag(name: str) -> str:
    return str(click.get_current_context().params.get(name.replace("-", "_")) or "")


def _variable(name: str, prefix: str = "") -> str:
    variables = API_FLAGS[name].variables if name in API_FLAGS else ()
    return next(filter(None, (os.environ.get(one) for one in variables if one.startswith(prefix))), "")


def _is_on(name: str, *, otherwise: bool) -> bool:
    text = read_variable(name)
    if not text:
        return otherwise
    value = is_true(text)
    if value is None:
        variable = next(filter(os.environ.get, variable_names(name)))
        raise click.UsageError(f"{variable}={text} is neither true nor false")
    return value


def acl_token(prefix: str = "") -> str:
    """Return the ACL token. Flags override `MESH_*`, which overrides `CONSUL_*`. In each, a file overrides a token."""
    lookups: list[Callable[[str], str]] = [_flag, *(partial(_variable, prefix=one) for one in PREFIXES)]
    for lookup in lookups:
        file, token = lookup(f"{prefix}token-file"), lookup(f"{prefix}token")
        with input_errors(f"-{prefix}token-file" if file else f"-{prefix}token"):
            from_file = file and read_secret(Path(file))
            if file and (warning := token_file_warning(file, from_file)):
                click.echo(f"Warning: {warning}", err=True)
            if secret := from_file or parse_secret(token, "the flag or its variable"):
                return secret
    return ""


def _tls_context(prefix: str) -> ssl.SSLContext:
    """Build the TLS context for HTTPS: the trusted CAs and the client certificate."""
    ca_file, ca_path, certificate = (setting(prefix + name) for name in ("ca-file", "ca-path", "client-cert"))
    context = external_context(system_cas=False)
    try:
        if not prefix and not _is_on("HTTP_SSL_VERIFY", otherwise=True):
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        elif ca_file or ca_path:
            load_cas(context, ca_file, ca_path, f"-{prefix}ca-{'file' if ca_file else 'path'}")
        elif ca_pem := setting(prefix + CA_PEM):
            context.load_verify_locations(cadata=ca_pem)
        else:
            context.load_default_certs()
        if certificate:
            key = setting(f"{prefix}client-key")
            load_chain(context, certificate, key, f"-{prefix}client-cert", may_prompt=os.isatty(0) or os.isatty(2))
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    except OSError as error:
        raise click.UsageError(f"cannot load the CA certificates in {context_file()}: {_reason(error)}") from error
    return context
