"""Sample data of every kind that `mesh migrate consul` imports, written to a real Consul."""

import base64
from typing import NamedTuple

from tests.migrate.consul import ConsulAgent

APP_SECRET = "a99a99a9-0000-4000-8000-000000000003"
BINARY = bytes(range(256))
LEGACY_SECRET = "not-a-uuid-from-2017"
KEYS = {"app/config": b"blue", "app/binary": BINARY, "app/empty/": b"", "odd key?%#/../é": b"x", "secret/db": b"s"}


class Ids(NamedTuple):
    policy: str
    role: str
    token: str
    query: str
    intention: str


def fill(consul: ConsulAgent, ca_certificate: str) -> Ids:
    write = consul.write
    values = {key: base64.b64encode(value).decode() for key, value in KEYS.items()}
    write("/v1/txn", [{"KV": {"Verb": "set", "Key": k, "Value": v, "Flags": 2**63 + 1}} for k, v in values.items()])
    session = write("/v1/session/create", {"Name": "holder"})["ID"]
    assert write(f"/v1/kv/locks/leader?acquire={session}", "me")

    rules = 'key_prefix "app/" { policy = "read" }\nservice_prefix "" { policy = "read" }'
    policy = write("/v1/acl/policy", {"Name": "app", "Rules": rules})["ID"]
    nodes = write("/v1/acl/policy", {"Name": "nodes", "Rules": 'node_prefix "" { policy = "read" }'})["ID"]
    deleted = write("/v1/acl/policy", {"Name": "deleted", "Rules": 'operator = "read"'})["ID"]
    role = write("/v1/acl/role", {"Name": "reader", "Policies": [{"ID": policy}, {"ID": deleted}]})["ID"]
    token = {"SecretID": APP_SECRET, "Roles": [{"ID": role}], "Policies": [{"ID": nodes}, {"ID": deleted}]}
    accessor = write("/v1/acl/token", {**token, "ServiceIdentities": [{"ServiceName": "web"}]})["AccessorID"]
    write("/v1/acl/token", {"Description": "expires", "ExpirationTTL": "23h", "Local": True})
    write(f"/v1/acl/policy/{deleted}", None, "DELETE")
    write("/v1/acl/create", {"ID": LEGACY_SECRET, "Name": "old", "Type": "client", "Rules": 'key "" {policy="read"}'})
    write("/v1/acl/token/00000000-0000-0000-0000-000000000002", {"Policies": [{"ID": nodes}]})
    claims = base64.urlsafe_b64encode(b'{"iss":"kubernetes/serviceaccount"}').decode().rstrip("=")
    config = {
        "Host": "https://127.0.0.1:1",
        "CACert": ca_certificate,
        "ServiceAccountJWT": f"eyJhbGciOiJSUzI1NiJ9.{claims}.c2ln",
    }
    write("/v1/acl/auth-method", {"Name": "pods", "Type": "kubernetes", "Config": config})
    write("/v1/acl/binding-rule", {"AuthMethod": "pods", "BindType": "service", "BindName": "${serviceaccount.name}"})

    subsets = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
    route = {"Match": {"HTTP": {"PathPrefix": "/new"}}, "Destination": {"ServiceSubset": "v2", "RequestTimeout": "3s"}}
    splits = [{"Weight": 66.67, "ServiceSubset": "v1"}, {"Weight": 33.33, "ServiceSubset": "v2"}]
    for entry in (
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"local_connect_timeout_ms": 1000, "protocol": "tcp"}},
        {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
        {"Kind": "service-defaults", "Name": "alias", "Protocol": "http"},
        {"Kind": "service-resolver", "Name": "api", "Subsets": subsets, "ConnectTimeout": "7s"},
        {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "api", "ServiceSubset": "v1"}},
        {"Kind": "service-splitter", "Name": "api", "Splits": splits},
        {"Kind": "service-router", "Name": "api", "Routes": [route]},
    ):
        write("/v1/config", entry)
    intentions = [
        write("/v1/connect/intentions", {"SourceType": "consul", **fields}, "POST")["ID"]
        for fields in (
            {"SourceName": "web", "DestinationName": "api", "Action": "allow", "Meta": {"team": "shop"}},
            {"SourceName": "*", "DestinationName": "api", "Action": "deny"},
            {"SourceName": "*", "DestinationName": "*", "Action": "deny", "Description": "default"},
        )
    ]

    check = {"Name": "db up", "Status": "passing", "ServiceID": "db-1"}
    write(
        "/v1/catalog/register",
        {
            "Node": "rds",
            "Address": "db.example",
            "NodeMeta": {"external-node": "true"},
            "Service": {"ID": "db-1", "Service": "db", "Port": 5432, "Tags": ["primary"], "Meta": {"engine": "pg"}},
            "Checks": [{**check, "Definition": {"TCP": "db.example:5432", "Interval": "30s"}}, {"Name": "host up"}],
        },
    )
    proxy = {"DestinationServiceName": "db", "Upstreams": [{"DestinationName": "api", "LocalBindPort": 9000}]}
    sidecar = {"Kind": "connect-proxy", "Service": "db-proxy", "Port": 21000, "Proxy": proxy}
    write("/v1/catalog/register", {"Node": "rds", "SkipNodeUpdate": True, "Service": sidecar})
    named = {"Name": "primary-db", "Token": APP_SECRET, "Service": {"Service": "db"}, "DNS": {"TTL": "5s"}}
    query = write("/v1/query", named, "POST")["ID"]
    template = {"Name": "geo-", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${name.suffix}"}}
    write("/v1/query", template, "POST")
    write("/v1/query", {"Name": "temporary", "Session": session, "Service": {"Service": "db"}}, "POST")
    return Ids(policy, role, accessor, query, intentions[0])
