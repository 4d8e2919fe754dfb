"""Field types of JSON request bodies, used to validate requests and to generate the OpenAPI document.

As in Go's decoder, a field of the wrong type is rejected even if no handler reads it.
"""

from collections.abc import Callable, Mapping

from mesh.parsing.strict_json import Fields

Schema = dict[str, object]

_TEXT: Schema = {"type": ["string", "null"]}


def _nullable(kind: str, **more: object) -> Schema:
    return {"type": [kind, "null"], **more}


def _waiting_time(fields: Fields, name: str) -> None:
    """Raise MalformedJson if the TTL field `name` is neither a string nor a valid numeric duration.

    The route's handler validates strings, because an invalid session TTL has its own error message.
    """
    if not isinstance(fields.raw(name), str):
        fields.duration_s(name, bare=True)


_DURATION: Schema = {"type": ["string", "integer", "null"], "description": "duration such as 10s, or nanoseconds"}
# For each kind of field: its reader, which raises MalformedJson for a wrong type, and its JSON schema.
_KINDS: Mapping[str, tuple[Callable[[Fields, str], object], Schema]] = {
    "text": (Fields.text, _TEXT),
    "flag": (Fields.boolean, _nullable("boolean")),
    "integer": (Fields.integer, _nullable("integer", format="int64")),
    "index": (lambda fields, name: fields.integer(name, low=0, high=2**64 - 1), _nullable("integer", minimum=0)),
    "duration": (Fields.duration_s, _DURATION),
    "ttl": (_waiting_time, _DURATION),
    "lock_delay": (lambda fields, name: fields.duration_s(name, bare=True), _DURATION),  # small numbers are seconds
    "texts": (Fields.texts, _nullable("array", items={"type": "string"})),
    "list": (Fields.items, _nullable("array")),
    "object": (Fields.mapping, _nullable("object")),
    "text_map": (Fields.text_map, _nullable("object", additionalProperties={"type": "string"})),
}
# A field name has the same type in every body. Names that are not listed are strings.
_KIND_OF: Mapping[str, str] = {
    name: kind
    for kind, names in {
        "flag": """CleanupDeadServers DisableRedirects DisableUpgradeMigration DropIdentical EnableTagOverride
            Enabled Force ForceWithoutCrossSigning GRPCUseTLS H2PingUseTLS Internal Legacy Local Replace Required
            GossipKey ServersByToken
            ClientsByToken DropLocal HostTokens SkipNodeUpdate TCPUseTLS TLSSkipVerify""",
        "integer": """DefaultPort FailuresBeforeCritical FailuresBeforeWarning MaxTrailingLogs MinQuorum OutputMaxSize
            Port Precedence SuccessBeforePassing Uses""",
        "index": "CreateIndex Flags Index ModifyIndex",
        "duration": """DeregisterCriticalServiceAfter Interval LastContactThreshold OverrideConnectTimeout
            ServerStabilizationTime Timeout""",
        "ttl": "ExpirationTTL MaxTokenTTL TTL",
        "lock_delay": "LockDelay",
        "texts": """Addresses AgentRoots Args Datacenters Names NodeChecks ScriptArgs ServerExternalAddresses Services
            Sites Tags Withdrawn""",
        "list": """AuthMethods BindingRules Checks NodeIdentities Permissions Policies Ports Roles ServiceChecks
            ServiceIdentities TemplatedPolicies Tokens""",
        "object": """Check Config Connect Coord DNS Header JWT Locality OverrideMeshGateway Proxy Service State
            TaggedAddresses Template Weights""",
        "text_map": "BindVars Meta NodeMeta Projects UpstreamTargets",
    }.items()
    for name in names.split()
}


def _kind_of(name: str, names: tuple[str, ...]) -> str:
    if name == "State" and "Code" in names:  # the one exception: an OIDC callback
        return "text"
    return _KIND_OF.get(name, "text")


def check_body(value: object, names: tuple[str, ...]) -> None:
    """Check that the decoded JSON body `value` is an object, and that its fields have the expected types.

    `names` is the list of allowed fields. Raise MalformedJson for any other field, or for a wrong type.
    """
    fields = Fields(value, names)
    for name in fields:
        read, _ = _KINDS[_kind_of(name, names)]
        read(fields, name)


def describe_body(names: tuple[str, ...]) -> Schema:
    """Return the JSON schema of the bodies that `check_body` accepts."""
    properties = {name: _KINDS[_kind_of(name, names)][1] for name in names}
    return {"type": "object", "properties": properties, "additionalProperties": False}
