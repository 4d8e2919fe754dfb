"""Loading of configuration files and flags into a validated `AgentConfig`."""

import base64
import binascii
import ipaddress
import re
import socket
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import msgspec

from agent.common.config.acl import Acl, AclTokens
from agent.common.config.advertise import advertised_address
from agent.common.config.audit import audit_files
from agent.common.config.checks import check, ip_address
from agent.common.config.documents import (
    CLOSED_PORTS_FOLDER,
    ENDINGS,
    FORMATS,
    NOTIFICATIONS_FILE,
    RawDefinition,
    read_file,
    read_text,
    suffix_of,
)
from agent.common.config.given import RawSettings, is_list_flag
from agent.common.config.interfaces import InterfaceAddress, interface_addresses
from agent.common.config.join_lookups import is_lookup, parse_lookup
from agent.common.config.keys import KEYS
from agent.common.config.sockaddr import expand
from agent.common.config.tls import inherit_defaults
from agent.common.config.values import (
    DEV_PRESET,
    PORT_OFF,
    AgentConfig,
    DefaultPolicy,
    IpNetwork,
    LogLevel,
    RaftSettings,
)
from agent.common.parsing.user_files import folder_entries
from agent.system.logs.targets import SYSLOG_FACILITIES
from agent.system.net.addresses import join_address, split_address
from mesh.ca.settings import canonical, read_settings
from mesh.dns.records import parse_address
from mesh.errors import ConfigError, Refused
from mesh.gossip.config import GossipConfig
from mesh.model.security.ca import CaConfig
from mesh.parsing.notices import notice, prefix_warnings, reject_or_warn

DNS_PORT = 53
_CERTIFICATE_SUFFIXES = ("pem", "crt", "cer", "key")  # such files often lie beside the configuration that names them
_TEMPLATED_LISTS = frozenset(("recursors", "retry_join", "retry_join_wan", "start_join", "start_join_wan"))
_TAGGED = {
    f"advertise_addr{infix}_ipv{version}": (f"{pool}_ipv{version}", version)
    for pool, infix in (("lan", ""), ("wan", "_wan"))
    for version in (4, 6)
}
_LOG_LEVELS: dict[str, LogLevel] = {
    "trace": "TRACE", "debug": "DEBUG", "info": "INFO", "warn": "WARN", "warning": "WARN", "err": "ERROR",
    "error": "ERROR",
}  # fmt: skip

# Parsing and validation of the `acl` section.
_TOKEN_KEYS = {
    "agent_master": "agent_recovery",  # legacy names
    "master": "initial_management",
}
_ENTERPRISE = frozenset({"managed_service_provider"})


class InvalidKeys(ConfigError):
    """The errors in the keys of a configuration. `definitions` has its services, checks and entries, not yet parsed."""

    def __init__(self, given: RawSettings) -> None:
        super().__init__("\n".join(given.problems or ()))
        self.definitions = AgentConfig(node_name="", **_raw_definitions(given))


def load(
    flags: Mapping[str, object],
    paths: Sequence[Path] = (),
    *,
    format_name: str = "",
    fragments: Sequence[str] = (),
    find_address: Callable[[], str] = advertised_address,
    find_interfaces: Callable[[], Sequence[InterfaceAddress]] = interface_addresses,
) -> AgentConfig:
    """Build the configuration from `paths`, then `flags`, then the HCL `fragments`, in Consul's order.

    As an exception, list items from flags come before those from files. In a directory, files with a known extension
    (or all files, with `format_name`) are read in name order. Warnings go to `mesh.parsing.notices`.

    `flags` maps names from `agent.common.config.FLAGS` (with dashes or underscores) to values, or to None if unset.
    `find_address` supplies the default advertise address. Raises ConfigError naming the file or flag, and the key.
    """
    given = RawSettings(problems=[])
    lists = {name: value for name, value in flags.items() if is_list_flag(name)}
    given.read_flags(lists)
    _read_files(given, paths, format_name)
    given.read_flags({name: value for name, value in flags.items() if name not in lists})
    for fragment in fragments:
        given.read_document(read_text(fragment.encode(), "flag -hcl", "hcl"))
    if given.problems:
        raise InvalidKeys(given)
    return msgspec.structs.replace(_build(given, find_address, find_interfaces), sources=tuple(paths))


def key_problems(paths: Sequence[Path]) -> list[str]:
    """Return a message for every unsupported or invalid key in the files. Raise ConfigError for an unreadable file."""
    problems: list[str] = []
    _read_files(RawSettings(problems=problems), paths, "")
    return problems


def _read_files(given: RawSettings, paths: Sequence[Path], format_name: str) -> None:
    for path in paths:
        for file in _files_of(path, format_name) if path.is_dir() else (path,):
            given.read_document(read_file(file, format_name))


def _files_of(directory: Path, format_name: str) -> list[Path]:
    read = []
    for path in folder_entries(directory):
        if not path.is_dir() and (format_name or suffix_of(path) in FORMATS):
            read.append(path)  # even a hidden one, because it may enable ACLs
        elif path.name.startswith(".") or suffix_of(path) in _CERTIFICATE_SUFFIXES:
            continue
        elif not path.is_dir():
            notice(f"{path}: not read: its name ends in none of {ENDINGS}; rename it or set -config-format")
        elif any(map(_looks_like_configuration, path.glob("*"))):
            notice(f"{path}: not read: a subdirectory needs a -config-dir of its own")
    return read


def _looks_like_configuration(path: Path) -> bool:
    """Return whether a file in a subdirectory may be meant for the agent. Those of Mesh's own commands are not."""
    return suffix_of(path) in FORMATS and not (
        path.match(NOTIFICATIONS_FILE) or path.parent.name == CLOSED_PORTS_FOLDER
    )


def _raw_definitions(given: RawSettings) -> dict[str, Any]:
    values: dict[str, Any] = given.values
    return {
        "services": values.get("service", ()) + values.get("services", ()),
        "checks": values.get("check", ()) + values.get("checks", ()),
        "bootstrap_entries": values.get("config_entries.bootstrap", ()),
    }


def _build(
    given: RawSettings, find_address: Callable[[], str], find_interfaces: Callable[[], Sequence[InterfaceAddress]]
) -> AgentConfig:
    _expand_templates(given, find_interfaces)
    inherit_defaults(given)
    values = given.values
    dev = values.get("dev_mode") is True
    base = AgentConfig(node_name=socket.gethostname())
    if dev:
        base = msgspec.structs.replace(base, **DEV_PRESET)
    if values.get("bootstrap"):
        if values.get("bootstrap_expect", 1) != 1:
            raise given.error("bootstrap", "cannot be combined with a bootstrap_expect other than 1")
        values["bootstrap_expect"] = 1
        given.origins["bootstrap_expect"] = given.origins["bootstrap"]
    if values.get("bootstrap_secure") and "bootstrap_expect" not in values:
        values["bootstrap_expect"], given.origins["bootstrap_expect"] = 1, given.origins["bootstrap_secure"]
    if "non_voting_server" in values:
        if values.setdefault("read_replica", values["non_voting_server"]) != values["non_voting_server"]:
            raise given.error("non_voting_server", "contradicts read_replica, its newer name; remove one of them")
        given.origins.setdefault("read_replica", given.origins["non_voting_server"])
    if "recursors" in values:
        values["recursors"] = _recursors(given, cast(Sequence[str], values["recursors"]))
    changes: dict[str, object] = {}
    sections: dict[str, dict[str, object]] = {}
    for key, value in values.items():
        section, _, name = KEYS[key].attribute.rpartition(".")
        if section:
            sections.setdefault(section, {})[name] = value
        elif name:
            changes[name] = value
    if "dns_config.use_cache" in values:
        sections["dns"]["sets_use_cache"] = True
    for pool in ("lan", "wan"):
        sections.setdefault(f"gossip_{pool}", {}).update(_admission(given, pool))
    for section, inner in sections.items():
        changes[section] = _with_value(given, section, getattr(base, section), inner)
    changes |= _derived_fields(given)
    changes |= _join_lookups(given, "retry_join") | _join_lookups(given, "retry_join_wan")
    changes["node_name"] = str(values.get("node_name", "")).strip() or base.node_name
    config = msgspec.structs.replace(base, **changes)
    config = _with_dependent_settings(given, config)
    check(given, config)
    if not config.advertise_address:
        bind = ipaddress.ip_address(config.bind_address)
        address = find_address() if bind.is_unspecified else config.bind_address
        config = msgspec.structs.replace(config, advertise_address=address)
    return config


def _expand_templates(given: RawSettings, find_interfaces: Callable[[], Sequence[InterfaceAddress]]) -> None:
    """Expand the go-sockaddr templates in all address values, in place."""
    values = given.values
    for key, value in values.items():
        kind = KEYS[key].kind
        try:
            with prefix_warnings(given.origins.get(key, key)):
                if kind == "address":
                    values[key] = _without_brackets(expand(str(value), find_interfaces))
                elif kind == "addresses":
                    values[key] = tuple(map(_without_brackets, expand(str(value), find_interfaces).split()))
                elif key in _TEMPLATED_LISTS and isinstance(value, tuple):
                    values[key] = tuple(part for text in value for part in _template_parts(text, find_interfaces))
        except ConfigError as error:
            raise given.error(key, str(error)) from None


def _without_brackets(text: str) -> str:
    """Convert `[::]` to `::`, because Consul accepts both."""
    return "::" if text == "[::]" else text


def _template_parts(text: str, find_interfaces: Callable[[], Sequence[InterfaceAddress]]) -> Sequence[str]:
    """Expand the go-sockaddr templates in `text` and split the result into addresses at whitespace.

    If `text` is a lookup or contains no template, return it unchanged as the only item.
    """
    return expand(text, find_interfaces).split() if "{{" in text and not is_lookup(text) else (text,)


def _join_lookups(given: RawSettings, key: str) -> dict[str, object]:
    """Split a join list into its addresses and its lookups."""
    addresses, lookups = [], []
    for text in cast(Sequence[str], given.values.get(key, ())):
        try:
            if is_lookup(text):
                lookups.append(parse_lookup(text))
            else:
                addresses.append(text)
        except ConfigError as error:
            reject_or_warn(given.error(key, str(error)))
            addresses.append("invalid lookup: see the warning")  # fails each join, so a server does not bootstrap
    return {key: tuple(addresses), f"{key}_lookups": tuple(lookups)}


def _admission(given: RawSettings, pool: str) -> dict[str, object]:
    """Return a gossip pool's settings for allowed networks and unencrypted traffic."""
    values = given.values
    return {
        "allowed_networks": _networks(given, f"serf_{pool}_allowed_cidrs"),
        "accepts_plain": values.get("encrypt_verify_incoming") is False,
        "sends_plain": values.get("encrypt_verify_outgoing") is False,
    }


def _networks(given: RawSettings, key: str) -> tuple[IpNetwork, ...]:
    try:
        texts = cast(Sequence[str], given.values.get(key, ()))
        return tuple(ipaddress.ip_network(text.strip(), strict=False) for text in texts)
    except ValueError as error:
        raise given.error(key, f"{error}; use CIDR notation, such as 10.0.0.0/8") from None


def _with_value(given: RawSettings, section: str, value: object, changes: Mapping[str, object]) -> object:
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.replace(value, **changes)
    assert isinstance(value, GossipConfig)
    try:
        return replace(value, **cast(dict[str, Any], changes))  # already type-checked against `KEYS`
    except ConfigError as error:
        key = next((key for key in given.values if key.startswith(f"{section}.")), section)
        raise given.error(key, str(error)) from None


def _derived_fields(given: RawSettings) -> dict[str, object]:
    """Return the AgentConfig fields whose configured values need parsing or normalizing, by field name.

    Examples are the log level, the gossip key and lists of networks. Raises ConfigError for an invalid value.
    """
    values = given.values
    changes: dict[str, object] = {}
    if "log_level" in values:
        level = _LOG_LEVELS.get(str(values["log_level"]).lower())
        if level is None:
            raise given.error("log_level", f"{values['log_level']!r} is not one of trace, debug, info, warn, error")
        changes["log_level"] = level
    if "syslog_facility" in values:
        facility = str(values["syslog_facility"]).upper()
        if facility not in SYSLOG_FACILITIES:
            raise given.error("syslog_facility", f"{facility!r} is not one of {', '.join(SYSLOG_FACILITIES)}")
        changes["syslog_facility"] = facility
    if "encrypt" in values:
        changes["gossip_key"] = _gossip_key(given, str(values["encrypt"]).strip())
    if "datacenter" in values:
        changes["datacenter"] = str(values["datacenter"]).lower()
    changes["primary_datacenter"] = str(values.get("primary_datacenter") or values.get("acl_datacenter", "")).lower()
    for key in ("acl.default_policy", "default_intention_policy"):  # the second, more specific, wins
        if key in values:
            if values[key] not in ("allow", "deny"):
                raise given.error(key, f"{values[key]!r} is neither allow nor deny")
            changes["default_intention_policy"] = cast(DefaultPolicy, values[key])
            changes["sets_intention_policy"] = True
    if values.get("connect.enabled") is False:
        raise given.error("connect.enabled", "the service mesh cannot be disabled; remove this key")
    if "connect.ca_config" in values or "connect.ca_provider" in values:
        changes["ca"], changes["cluster_id"] = _ca(given)
    changes["advertised_by_tag"] = {
        tag: str(ip_address(given, key, str(values[key]), version))
        for key, (tag, version) in _TAGGED.items()
        if values.get(key)
    }
    changes["sets_metrics_port"] = "ports.metrics" in values
    changes["sets_proxy_drain_time"] = "proxy_drain_time" in values
    changes["allowed_hosts"] = tuple(
        one.lower().removesuffix(".") for one in cast(Sequence[str], values.get("http_config.allowed_hosts", ()))
    )
    changes["write_networks"] = _networks(given, "http_config.allow_write_http_from")
    changes["forbidden_check_networks"] = _networks(given, "forbidden_check_networks")
    changes["watches"] = _definitions(values.get("watches"))
    return changes | _raw_definitions(given)


def _ca(given: RawSettings) -> tuple[CaConfig, str]:
    """Return the service CA's initial configuration and the cluster ID, both from the `connect` section.

    The cluster ID is "" if it is not configured. Raises ConfigError if the settings are invalid.
    """
    default, cluster_id = CaConfig(), ""
    provider = given.values.get("connect.ca_provider", default.provider)
    if provider != default.provider:
        raise given.error("connect.ca_provider", f"{provider!r} is not supported; use {default.provider!r}")
    settings = dict(default.settings)
    try:
        for definition in _definitions(given.values.get("connect.ca_config")):
            body = dict(cast(Mapping[str, object], definition.body))
            cluster_id = str(body.pop("cluster_id", cluster_id))
            settings |= canonical(body)
        read_settings(settings)
    except Refused as error:
        raise given.error("connect.ca_config", " ".join(str(error).split())) from None
    try:
        return CaConfig(settings=settings), cluster_id and str(uuid.UUID(cluster_id))
    except ValueError:
        raise given.error("connect.ca_config", f"cluster_id {cluster_id!r} is not a UUID") from None


def _definitions(value: object) -> tuple[RawDefinition, ...]:
    return cast(tuple[RawDefinition, ...], value or ())


def _recursors(given: RawSettings, texts: Sequence[str]) -> tuple[str, ...]:
    """Return the recursors as unique `ip:port` strings. Host names are rejected, since they would need a resolver."""
    addresses = []
    for text in texts:
        address = split_address(text, default_port=DNS_PORT)
        ip = None if address is None else parse_address(address[0])
        if address is None or ip is None:
            raise given.error("recursors", f"{text!r} is not an IP address or IP:port")
        if ip.is_unspecified:
            raise given.error("recursors", f"{text} cannot be the address of a DNS server")
        addresses.append(join_address(address))
    return tuple(dict.fromkeys(addresses))


def _gossip_key(given: RawSettings, text: str) -> bytes:
    if not text:  # often a Secret or variable that was never filled in
        notice(str(given.error("encrypt", "is empty, so gossip is not encrypted; generate a key with `mesh keygen`")))
    try:
        key = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise given.error("encrypt", "the gossip key is not base64; generate one with `mesh keygen`") from None
    if len(key) not in (0, 16, 24, 32):
        text = f"the gossip key is {len(key)} bytes long, not 16, 24 or 32; generate one with `mesh keygen`"
        raise given.error("encrypt", text)
    return key


def _content_path(given: RawSettings, text: str) -> str:
    """Validate the web UI's path and return it with a leading and a trailing slash."""
    inner = text.strip("/")
    if not re.fullmatch("[A-Za-z0-9_-]+(/[A-Za-z0-9_-]+)*", inner) or re.match("v[0-9]+(/|$)", inner):
        key = "ui_config.content_path" if "ui_config.content_path" in given.values else "ui_content_path"
        raise given.error(key, f"{text!r} must be a path of letters, digits, '-' and '_', and not the API's /v1")
    return f"/{inner}/"


def _with_dependent_settings(given: RawSettings, config: AgentConfig) -> AgentConfig:
    """Return a copy of `config` with the settings that depend on other settings filled in.

    For example, a server does not leave the cluster on SIGTERM by default, and Raft's timeouts are multiplied by
    `performance.raft_multiplier`.
    """
    changes: dict[str, object] = {"acl": acl_settings(given, config.acl)}
    changes["audit_files"] = audit_files(given, config.data_dir)
    if config.server and config.data_dir and "snapshot_agent.local_storage.path" not in given.values:
        changes["backups"] = msgspec.structs.replace(
            config.backups,
            path=str(Path(config.data_dir, "backups").absolute()),
            is_default_path=True,
            fits_free_space="snapshot_agent.snapshot.retain" not in given.values,
        )
    if config.server and "leave_on_terminate" not in given.values:
        changes["leave_on_terminate"] = False
    if config.server and "skip_leave_on_interrupt" not in given.values:
        changes["skip_leave_on_interrupt"] = True
    tls = config.tls_https
    if config.ports.https != PORT_OFF and not ((tls.cert_file and tls.key_file) or config.serves_own_certificate):
        # Consul listens anyway and fails every handshake. Test harnesses often set this port without using it.
        text = "needs tls.https.cert_file and tls.https.key_file, or those of tls.defaults, or auto_encrypt.tls"
        reject_or_warn(given.error("ports.https", text))
        changes["ports"] = msgspec.structs.replace(config.ports, https=PORT_OFF)
    changes["ui"] = msgspec.structs.replace(config.ui, content_path=_content_path(given, config.ui.content_path))
    changes["default_query_time_s"] = min(config.default_query_time_s, config.max_query_time_s)
    raft, factor = config.raft, config.performance.raft_multiplier
    changes["raft"] = RaftSettings(
        heartbeat_interval_s=raft.heartbeat_interval_s * factor,
        election_timeout_s=raft.election_timeout_s * factor,
        lease_s=raft.lease_s * factor,
        snapshot_threshold=raft.snapshot_threshold,
        snapshot_interval_s=raft.snapshot_interval_s,
        trailing_logs=raft.trailing_logs,
    )
    return msgspec.structs.replace(config, **changes)


def acl_settings(given: RawSettings, acl: Acl) -> Acl:
    """Return a copy of the ACL settings `acl` with the tokens from `acl.tokens` filled in.

    Raise ConfigError if `acl.default_policy` or `acl.down_policy` is invalid.
    """
    for key, allowed in (
        ("acl.default_policy", ("allow", "deny")),
        ("acl.down_policy", ("allow", "deny", "extend-cache", "async-cache")),
    ):
        if given.values.get(key, allowed[0]) not in allowed:
            wanted = "neither allow nor deny" if len(allowed) == 2 else f"not one of {', '.join(allowed)}"
            raise given.error(key, f"{given.values[key]!r} is {wanted}")
    if "acl_datacenter" in given.values and not acl.enabled:
        text = "enables ACLs in Consul, but not in Mesh; set acl.enabled = true, or rename it to primary_datacenter"
        if given.values.get("acl.default_policy") == "deny" and "acl.enabled" not in given.values:
            raise given.error("acl_datacenter", text)
        notice(str(given.error("acl_datacenter", text)))
    if acl.enabled and "acl.default_policy" not in given.values:
        acl = msgspec.structs.replace(acl, lacks_default_policy=True)
    if acl.enabled is None and given.values.get("bootstrap_secure"):
        acl = msgspec.structs.replace(acl, secures_new_cluster=True)
    tokens = given.values.get("acl.tokens")
    return msgspec.structs.replace(acl, tokens=_tokens(given, tokens)) if isinstance(tokens, Mapping) else acl


def _tokens(given: RawSettings, texts: Mapping[str, str]) -> AclTokens:
    found: dict[str, str] = {}
    for key, text in texts.items():
        name = _TOKEN_KEYS.get(key, key)
        if name in AclTokens.__struct_fields__:
            found[name] = text.strip()
        elif key not in _ENTERPRISE:
            known = ", ".join(AclTokens.__struct_fields__)
            notice(str(given.error("acl.tokens", f"unknown token {key} is ignored; valid names are {known}")))
    return AclTokens(**found)
