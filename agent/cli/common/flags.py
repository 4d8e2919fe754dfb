"""Go-style flag parsing: `-flag` or `--flag`, `-flag=value`, `-switch=false`, and arguments after the flags."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from agent.cli.registry import NOT_HERE
from agent.system.variables import variable_names

# Usage errors exit with 1, as in Consul. Some commands use 2 to report a result.
click.UsageError.exit_code = 1

_ARGUMENTS = "mesh.arguments"  # in click's `meta`: what came after the flags
_TRUE = ("1", "t", "true")
_FALSE = ("0", "f", "false")


class GoCommand(click.Command):
    """A command whose flags take one dash or two. As in Consul, the first positional argument ends the flags."""

    allow_interspersed_args = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        settings = {"help_option_names": ["-h", "-help"]}
        super().__init__(*args, **{"context_settings": settings, **kwargs})

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        flags, arguments, switched_off = self._split_arguments(ctx, args)
        ctx.meta[_ARGUMENTS] = arguments
        with _late_flag_named(ctx):
            rest = super().parse_args(ctx, flags + arguments)
        # An explicit `=false` differs from an absent flag: it overrides a configuration file.
        for name in switched_off:
            ctx.params[name] = False
            ctx.set_parameter_source(name, ParameterSource.COMMANDLINE)
        return rest

    def _split_arguments(self, ctx: click.Context, args: list[str]) -> tuple[list[str], list[str], set[str]]:
        return _normalise(ctx, args, self.get_params(ctx))

    def invoke(self, ctx: click.Context) -> object:
        with _late_flag_named(ctx):
            return super().invoke(ctx)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the command's own flags, and refer to `mesh help api` for the common ones."""
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        own = [one.get_help_record(ctx) for one in options if not isinstance(one, ApiOption)]
        with formatter.section("Options"):
            formatter.write_dl([record for record in own if record])
        if len(own) < len(options):
            formatter.write_paragraph()
            formatter.write_text("For -http-addr, -token and the API's other flags, see `mesh help api`.")


class FreeCommand(GoCommand):
    """A command without a Consul counterpart. As in kubectl, its flags may also follow the arguments."""

    def _split_arguments(self, ctx: click.Context, args: list[str]) -> tuple[list[str], list[str], set[str]]:
        flags, rest, switched_off = super()._split_arguments(ctx, args)
        arguments: list[str] = []
        while rest and rest[0] != "--":
            arguments.append(rest[0])
            more, rest, off = super()._split_arguments(ctx, rest[1:])
            flags, switched_off = flags + more, switched_off | off
        return flags, arguments + rest, switched_off


class GoGroup(click.Group):
    """A group of GoCommands that suggests the closest match for an unknown command."""

    command_class = GoCommand

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        settings = {"help_option_names": ["-h", "-help", "--help"]}
        super().__init__(*args, **{"context_settings": settings, **kwargs})

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        consuls = " ".join((*ctx.command_path.split()[1:], args[0]))
        if consuls in NOT_HERE:
            ctx.fail(f"`consul {consuls}` is not supported: {NOT_HERE[consuls]}")
        if not args[0].startswith("-") and self.get_command(ctx, args[0]) is None:
            close = _closest_match(args[0], self.list_commands(ctx))
            hint = (
                f"Did you mean `{ctx.command_path} {close}`?"
                if close
                else f"`{ctx.command_path} -h` lists the commands."
            )
            ctx.fail(f"there is no command {args[0]!r}. {hint}")
        return super().resolve_command(ctx, args)


def _closest_match(wrong: str, names: Iterable[str]) -> str | None:
    import difflib  # takes 7 ms, so it is imported only after a typo

    return next(iter(difflib.get_close_matches(wrong, names, n=1)), None)


@contextmanager
def _late_flag_named(ctx: click.Context) -> Iterator[None]:
    """Replace a usage error with a clearer one if the cause is a flag placed after an argument."""
    try:
        yield
    except click.UsageError as error:
        known = {name for param in ctx.command.params if isinstance(param, click.Option) for name in param.opts}
        given = (f"-{one.lstrip('-')}".partition("=")[0] for one in ctx.meta[_ARGUMENTS] if one.startswith("-"))
        late = next((name for name in given if name in known), None)
        if late is None:
            raise
        text = f"{late} comes after an argument; flags go before: `{ctx.command_path} {late} ...`"
        kind = click.UsageError if isinstance(error, click.BadParameter) else type(error)  # it has the exit status
        raise kind(text, ctx) from None


def _normalise(
    ctx: click.Context, args: list[str], params: list[click.Parameter]
) -> tuple[list[str], list[str], set[str]]:
    """Split the command line `args` into flags in the form that click parses, and the remaining arguments.

    Return three values: the flags, the remaining arguments, and the names of the boolean flags given as `-flag=false`.
    `--flag` becomes `-flag`, and a boolean `-flag=true` becomes `-flag`.
    """
    options = {name: param for param in params if isinstance(param, click.Option) for name in param.opts}
    rest = list(args)
    flags: list[str] = []
    switched_off: set[str] = set()
    while rest and rest[0].startswith("-") and rest[0] not in ("-", "--"):
        name, equals, value = rest.pop(0).partition("=")
        if name.startswith("--"):
            name = name[1:]
        option = options.get(name)
        if option is None:
            if ctx.resilient_parsing:  # shell completion ignores unknown flags
                continue
            close = _closest_match(name, options)
            hint = f"Did you mean {close}?" if close else f"`{ctx.command_path} -h` lists the flags."
            ctx.fail(f"there is no flag {name}. {hint}")
        if option.is_flag and equals:
            is_on = is_true(value)
            if is_on is None:
                raise click.BadParameter(f"{value!r} is not true or false", param_hint=name)
            if is_on:
                flags.append(name)
            elif option.name is not None:
                switched_off.add(option.name)
            continue
        if not option.is_flag and not equals and rest:
            equals, value = "=", rest.pop(0)
        if len(name) == len("-n"):  # click does not accept `=` after a one-letter flag
            equals = ""
        flags.append(name + equals + value)
    return flags, rest, switched_off


class Duration(click.ParamType[float]):
    """A Go-style duration (`90s`, `1h30m`), converted to seconds."""

    name = "duration"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        from mesh.model.duration import parse_duration_ns, without_days

        if isinstance(value, float):
            return value
        try:
            nanoseconds = parse_duration_ns(without_days(str(value)))
        except ValueError:
            nanoseconds = -1
        if nanoseconds < 0:
            self.fail(f"{value!r} is not a duration such as 500ms, 10s or 1h30m", param, ctx)
        return nanoseconds / 1e9


class Pair(click.ParamType[tuple[str, str]]):
    """A `key=value` flag value, converted to a tuple."""

    name = "key=value"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, str]:
        key, equals, text = str(value).partition("=")
        if not equals:
            self.fail(f"{value!r} has no `=`", param, ctx)
        return key, text


def format_flag[F: Callable[..., object]](function: F) -> F:
    """Add the `-format` flag (pretty or json) to a command, which receives it as the argument `output_format`."""
    return click.option(
        "-format",
        "output_format",
        type=click.Choice(["pretty", "json"]),
        default="pretty",
        help="The output format.",
    )(function)


def json_only_flag[F: Callable[..., object]](function: F) -> F:
    """Add `-format=json` to a read that prints nothing else, so that scripts can pass the flag to every read."""
    choice = click.Choice(["json"])
    return click.option("-format", type=choice, expose_value=False, help="Output: always json.")(function)


class ApiOption(click.Option):
    """An option shared by all commands that call an agent's HTTP API."""


class WaitOption(click.Option):
    """An option shared by all commands that wait for proxies."""


class ApiFlag(NamedTuple):
    """The help text, environment variables and default of a common HTTP API flag."""

    help: str
    variables: tuple[str, ...] = ()
    default: str = ""

    def help_text(self) -> str:
        """Return the help text, followed by the environment variables and the default."""
        otherwise = [*(f"${variable}" for variable in self.variables), *([self.default] if self.default else [])]
        return f"{self.help} [default: {' or '.join(otherwise)}]" if otherwise else self.help


API_FLAGS = {
    "http-addr": ApiFlag(
        "The agent's address: host:port, a URL or unix://path.",
        variable_names("HTTP_ADDR"),
        "127.0.0.1:8500",
    ),
    "token": ApiFlag("ACL token.", variable_names("HTTP_TOKEN")),
    "token-file": ApiFlag("File that contains the ACL token. Overrides -token.", variable_names("HTTP_TOKEN_FILE")),
    "datacenter": ApiFlag("Datacenter to query.", default="the agent's"),
    "namespace": ApiFlag("Consul Enterprise namespace. Not supported: agents reject it.", variable_names("NAMESPACE")),
    "partition": ApiFlag(
        "Consul Enterprise admin partition. Not supported: agents reject it.", variable_names("PARTITION")
    ),
    "stale": ApiFlag("Allow any server to serve reads, which may be stale."),
    "ca-file": ApiFlag(
        "CA certificate file for verifying the agent over HTTPS.", variable_names("CACERT"), "the system's"
    ),
    "ca-path": ApiFlag("Directory of CA certificates for verifying the agent over HTTPS.", variable_names("CAPATH")),
    "client-cert": ApiFlag("Client certificate file for HTTPS.", variable_names("CLIENT_CERT")),
    "client-key": ApiFlag("Private key file for -client-cert.", variable_names("CLIENT_KEY")),
    "tls-server-name": ApiFlag(
        "Server name to expect in the agent's HTTPS certificate.", variable_names("TLS_SERVER_NAME"), "the address"
    ),
}


def api_flags[F: Callable[..., object]](function: F) -> F:
    """Add the common HTTP API flags to a command. `client.connect` reads them from click's context."""
    return _with_api_flags(function, API_FLAGS)


def namespaced_api_flags[F: Callable[..., object]](help_text: str) -> Callable[[F], F]:
    """Return a decorator like `api_flags` for commands on resources, where `-n` and `-namespace` are kubectl's flag.

    The command receives the value as the argument `of_namespace`.
    """
    option = click.option("-n", "-namespace", "of_namespace", default="", metavar="NAMESPACE", help=help_text)
    flags = {name: flag for name, flag in API_FLAGS.items() if name != "namespace"}
    return lambda function: option(_with_api_flags(function, flags))


def _with_api_flags[F: Callable[..., object]](function: F, flags: dict[str, ApiFlag]) -> F:
    for name, flag in reversed(flags.items()):
        is_switch = name == "stale" or None
        function = click.option(f"-{name}", cls=ApiOption, is_flag=is_switch, help=flag.help_text())(function)
    return function


def is_true(text: str) -> bool | None:
    """Parse a boolean as Go does. Return None if the string is neither true nor false."""
    return {**dict.fromkeys(_TRUE, True), **dict.fromkeys(_FALSE, False)}.get(text.lower())
