"""The schema of each config entry kind, used to decode bodies and to generate the API description.

A leaf is a type name. An object is a mapping of its fields, and a list of objects is a list with one such mapping. A
map of objects with user-defined keys is `Named`, and a `map` is free-form. Durations are stored as Consul's Go client
expects: a `timeout` is a string, and a `duration` is nanoseconds.

Empty fields are omitted from an entry unless they are marked `Always` or `Kept`, as in Consul's responses.
"""

from collections.abc import Mapping
from typing import NamedTuple, Union

from mesh.traffic.neutral import SERVICE_TRAFFIC

Shape = Union[str, "Named", "Always", "Kept", Mapping[str, "Shape"], list[Mapping[str, "Shape"]]]
Object = Mapping[str, Shape]


class Named(NamedTuple):
    """A map of objects with user-defined keys."""

    value: Object


class Always(NamedTuple):
    """A field that is always present. If unset, it has its type's zero value, or null for lists and maps."""

    shape: Shape
    or_null: bool = False  # an unset object is null instead of an object of zero values


class Kept(NamedTuple):
    """A leaf whose zero value is meaningful, so it is kept if it was set explicitly."""

    shape: str


def _fields(kind: str, names: str) -> dict[str, Shape]:
    return dict.fromkeys(names.split(), kind)


def _always(kind: str, names: str) -> dict[str, Shape]:
    return dict.fromkeys(names.split(), Always(kind))


def _kept(kind: str, names: str) -> dict[str, Shape]:
    return dict.fromkeys(names.split(), Kept(kind))


_TENANCY = _fields("text", "Namespace Partition")
_HEADER_EDITS: Object = {"Add": "text_map", "Set": "text_map", "Remove": "texts"}
_EDITS: Object = {"RequestHeaders": _HEADER_EDITS, "ResponseHeaders": _HEADER_EDITS}
_MODE: Object = {"Mode": "text"}
_PATHS = _fields("text", "PathExact PathPrefix PathRegex")
_TLS_LIMITS: Object = {**_fields("text", "TLSMinVersion TLSMaxVersion"), "CipherSuites": "texts"}
_LINKED_SERVICE: Object = {
    **_fields("text", "Name CAFile CertFile KeyFile SNI"),
    "DisableAutoHostRewrite": "flag",
    "AllowedAddresses": "texts",
}
_SDS: Object = {"SDS": _fields("text", "ClusterName CertResource")}
_JWT: Object = {"Providers": [{"Name": "text", "VerifyClaims": [{"Path": "texts", "Value": "text"}]}]}
_HEADER_MATCH: Object = {
    "Name": Always("text"),
    **_fields("text", "Exact Prefix Suffix Contains Regex"),
    **_fields("flag", "Present Invert IgnoreCase"),
}
_PASSIVE_HEALTH_CHECK: Object = {
    "Interval": "duration",
    "MaxFailures": "integer",
    **_kept("integer", "EnforcingConsecutive5xx MaxEjectionPercent"),
    "BaseEjectionTime": Kept("duration"),
}
_LIMITS: Object = {
    **_fields("integer", "MaxConnections MaxPendingRequests MaxConcurrentRequests"),
    "PassiveHealthCheck": _PASSIVE_HEALTH_CHECK,
}
_RETRIES: Object = {
    "NumRetries": "integer",
    "RetryOnConnectFailure": "flag",
    "RetryOn": "texts",
    "RetryOnStatusCodes": "integers",
}
_PROXY: Object = {
    "Mode": "text",
    "TransparentProxy": Always({"OutboundListenerPort": "integer", "DialedDirectly": "flag"}),
    "MutualTLSMode": "text",
    "MeshGateway": Always(_MODE),
    "Expose": Always(
        {
            "Checks": "flag",
            "Paths": [{**_fields("integer", "ListenerPort LocalPathPort"), **_fields("text", "Path Protocol"),
                       "ParsedFromCheck": "flag"}],
        }
    ),
    "EnvoyExtensions": [
        {**_always("text", "Name ConsulVersion EnvoyVersion"), "Required": Always("flag"), "Arguments": Always("any")}
    ],
}  # fmt: skip
_UPSTREAM: Object = {
    "Name": "text",
    "Peer": Always("text"),
    **_fields("text", "EnvoyListenerJSON EnvoyClusterJSON Protocol"),
    "ConnectTimeoutMs": "integer",
    "Limits": _kept("integer", "MaxConnections MaxPendingRequests MaxConcurrentRequests"),
    "PassiveHealthCheck": _PASSIVE_HEALTH_CHECK,
    "MeshGateway": Always(_MODE),
    "BalanceOutboundConnections": "text",
}
_RATE = _fields("integer", "RequestsPerSecond RequestsMaxBurst")
_INTENTION_HTTP: Object = {**_PATHS, "Header": [_HEADER_MATCH], "Methods": "texts"}
PERMISSION: Object = {"Action": Always("text"), "HTTP": _INTENTION_HTTP, "JWT": _JWT}
_REFERENCES: Shape = Always([_always("text", "Kind Name SectionName")])
_STATUS: Object = {"Status": Always({"Conditions": Always("any")})}
_ALL_HEADER_EDITS: Object = {**_always("text_map", "Add Set"), "Remove": Always("texts")}
_ROUTE_FILTERS: Object = {
    "Headers": Always([_ALL_HEADER_EDITS]),
    "URLRewrite": Always({"Path": Always("text")}, or_null=True),
    "RetryFilter": Always(
        {
            "NumRetries": Always("integer"),
            "RetryOn": Always("texts"),
            "RetryOnStatusCodes": Always("integers"),
            "RetryOnConnectFailure": Always("flag"),
        },
        or_null=True,
    ),
    "TimeoutFilter": Always(_always("duration", "RequestTimeout IdleTimeout"), or_null=True),
    "JWT": Always(_JWT, or_null=True),
}
_RESPONSE_FILTERS: Object = {"Headers": Always([_ALL_HEADER_EDITS])}
_CERTIFICATE = _always("text", "Certificate PrivateKey")
_WITH_DEFAULT_JWT: Object = {"JWT": _JWT}
ROUTE: Object = {
    "Match": {
        "HTTP": {
            **_PATHS,
            "CaseInsensitive": "flag",
            "Header": [_HEADER_MATCH],
            "QueryParam": [{"Name": Always("text"), "Present": "flag", **_fields("text", "Exact Regex")}],
            "Methods": "texts",
        }
    },
    "Destination": {
        **_fields("text", "Service ServiceSubset"),
        **_TENANCY,
        "PrefixRewrite": "text",
        **_fields("timeout", "RequestTimeout IdleTimeout"),
        **_RETRIES,
        **_EDITS,
    },
}

# The fields of each kind, apart from Kind, Name, Meta and those that the store adds.
KIND_FIELDS: Mapping[str, Object] = {
    "service-defaults": {
        "Protocol": Always("text"),
        **_PROXY,
        "ExternalSNI": "text",
        "UpstreamConfig": {"Overrides": [_UPSTREAM], "Defaults": _UPSTREAM},
        "Destination": {"Addresses": "texts", "Port": "integer"},
        **_fields("integer", "MaxInboundConnections LocalConnectTimeoutMs LocalRequestTimeoutMs"),
        "BalanceInboundConnections": "text",
        "RateLimits": {"InstanceLevel": {**_RATE, "Routes": [{**_PATHS, **_RATE}]}},
        "MaxRequestHeadersKB": "integer",
    },
    "proxy-defaults": {
        "Config": Always("map"),
        **_PROXY,
        "AccessLogs": Always(
            {**_fields("flag", "Enabled DisableListenerLogs"), **_fields("text", "Type Path JSONFormat TextFormat")}
        ),
        "FailoverPolicy": {"Mode": "text", "Regions": "texts"},
        "PrioritizeByLocality": _MODE,
    },
    "service-router": {"Routes": Always([ROUTE])},
    "service-splitter": {
        "Splits": Always(
            [{"Weight": Always("number"), **_fields("text", "Service ServiceSubset"), **_TENANCY, **_EDITS}]
        )
    },
    "service-resolver": {
        "DefaultSubset": "text",
        "Subsets": Named({"Filter": "text", "OnlyPassing": "flag"}),
        "Redirect": {**_fields("text", "Service ServiceSubset"), **_TENANCY,
                     **_fields("text", "Datacenter Peer SamenessGroup")},
        "Failover": Named(
            {
                **_fields("text", "Service ServiceSubset Namespace"),
                "Datacenters": "texts",
                "Targets": [{**_fields("text", "Service ServiceSubset"), **_TENANCY,
                             **_fields("text", "Datacenter Peer")}],
                "Policy": {"Mode": "text", "Regions": "texts"},
                "SamenessGroup": "text",
            }
        ),
        **_fields("timeout", "ConnectTimeout RequestTimeout"),
        "PrioritizeByLocality": _MODE,
        "LoadBalancer": {
            "Policy": "text",
            "RingHashConfig": _fields("integer", "MinimumRingSize MaximumRingSize"),
            "LeastRequestConfig": {"ChoiceCount": "integer"},
            "HashPolicies": [
                {
                    **_fields("text", "Field FieldValue"),
                    "CookieConfig": {"Session": "flag", "TTL": "duration", "Path": "text"},
                    **_fields("flag", "SourceIP Terminal"),
                }
            ],
        },
    },
    "service-intentions": {
        "Sources": Always(
            [
                {
                    "Name": Always("text"),
                    "Action": "text",
                    "Permissions": [PERMISSION],
                    "Precedence": Always("integer"),
                    "LegacyID": "text",
                    "Type": Always("text"),
                    "Description": "text",
                    **_fields("any", "LegacyMeta LegacyCreateTime LegacyUpdateTime"),
                    **_fields("text", "Peer SamenessGroup"),
                }
            ]
        ),
        "JWT": _JWT,
    },
    "ingress-gateway": {
        "TLS": Always({"Enabled": Always("flag"), **_SDS, **_TLS_LIMITS}),
        "Listeners": Always(
            [
                {
                    "Port": Always("integer"),
                    "Protocol": Always("text"),
                    "TLS": {"Enabled": Always("flag"), **_SDS, **_TLS_LIMITS},
                    "Services": Always(
                        [
                            {
                                "Name": Always("text"),
                                "Hosts": Always("texts"),
                                "TLS": _SDS,
                                **_EDITS,
                                **_LIMITS,
                                "Meta": "text_map",
                            }
                        ]
                    ),
                }
            ]
        ),
        "Defaults": {
            **_always("integer", "MaxConnections MaxPendingRequests MaxConcurrentRequests"),
            "PassiveHealthCheck": _PASSIVE_HEALTH_CHECK,
        },
    },
    "terminating-gateway": {
        "Services": Always([_LINKED_SERVICE])
    },
    "mesh": {
        "TransparentProxy": Always({"MeshDestinationsOnly": Always("flag")}),
        **_fields("flag", "AllowEnablingPermissiveMutualTLS ValidateClusters"),
        "TLS": {side: {**_TLS_LIMITS, "ECDHCurves": "texts"} for side in ("Incoming", "Outgoing")},
        "HTTP": {
            "SanitizeXForwardedClientCert": Always("flag"),
            "Incoming": {
                "RequestNormalization": {
                    **_fields("flag", "InsecureDisablePathNormalization MergeSlashes"),
                    **_fields("text", "PathWithEscapedSlashesAction HeadersWithUnderscoresAction"),
                }
            },
        },
        "Peering": {"PeerThroughMeshGateways": Always("flag")},
    },
    "exported-services": {
        "Services": [
            {
                "Name": Always("text"),
                "Namespace": "text",
                "Consumers": [_fields("text", "Partition Peer SamenessGroup")],
            }
        ]
    },
    "api-gateway": {
        "TLS": {"Enabled": "flag", **_SDS, **_TLS_LIMITS},
        "Defaults": _LIMITS,
        "Listeners": Always(
            [
                {
                    **_always("text", "Name Hostname"),
                    "Port": Always("integer"),
                    "Protocol": Always("text"),
                    "TLS": Always(
                        {
                            "Certificates": _REFERENCES,
                            **_SDS,
                            **_always("text", "MaxVersion MinVersion"),
                            "CipherSuites": Always("texts"),
                        }
                    ),
                    "Override": _WITH_DEFAULT_JWT,
                    "Default": _WITH_DEFAULT_JWT,
                    "MaxRequestHeadersKB": "integer",
                }
            ]
        ),
        **_STATUS,
    },
    "http-route": {
        "Parents": _REFERENCES,
        "Rules": Always(
            [
                {
                    "Filters": Always(_ROUTE_FILTERS),
                    "ResponseFilters": Always(_RESPONSE_FILTERS),
                    "Matches": Always(
                        [
                            {
                                "Headers": Always([{**_always("text", "Match Name Value"), "Invert": "flag"}]),
                                "Method": Always("text"),
                                "Path": Always(_always("text", "Match Value")),
                                "Query": Always([_always("text", "Match Name Value")]),
                            }
                        ]
                    ),
                    "Services": Always(
                        [
                            {
                                "Name": Always("text"),
                                "Weight": Always("integer"),
                                "Filters": Always(_ROUTE_FILTERS),
                                "ResponseFilters": Always(_RESPONSE_FILTERS),
                                "Limits": _LIMITS,
                            }
                        ]
                    ),
                }
            ]
        ),
        "Hostnames": Always("texts"),
        **_STATUS,
    },
    "tcp-route": {"Parents": _REFERENCES, "Services": Always([{"Name": Always("text"), "Limits": _LIMITS}]), **_STATUS},
    "inline-certificate": _CERTIFICATE,
    "file-system-certificate": _CERTIFICATE,
    "jwt-provider": {
        "JSONWebKeySet": {
            "Local": _fields("text", "JWKS Filename"),
            "Remote": {
                "URI": "text",
                "RequestTimeoutMs": "integer",
                "CacheDuration": "duration",
                "FetchAsynchronously": "flag",
                "RetryPolicy": {
                    "NumRetries": "integer",
                    "RetryPolicyBackOff": _fields("duration", "BaseInterval MaxInterval"),
                },
                "JWKSCluster": {
                    "DiscoveryType": "text",
                    "TLSCertificates": {
                        "CaCertificateProviderInstance": _fields("text", "InstanceName CertificateName"),
                        "TrustedCA": _fields("text", "Filename EnvironmentVariable InlineString InlineBytes"),
                    },
                    "ConnectTimeout": "duration",
                },
            },
        },
        "Issuer": "text",
        "Audiences": "texts",
        "Locations": [
            {
                "Header": {**_fields("text", "Name ValuePrefix"), "Forward": "flag"},
                "QueryParam": {"Name": "text"},
                "Cookie": {"Name": "text"},
            }
        ],
        "Forwarding": {"HeaderName": "text", "PadForwardPayloadHeader": Always("flag")},
        "ClockSkewSeconds": "integer",
        "CacheConfig": {"Size": "integer"},
    },
    "rate-limit": {"Config": "any"},
    SERVICE_TRAFFIC: {"Traffic": "any"},
}  # fmt: skip
