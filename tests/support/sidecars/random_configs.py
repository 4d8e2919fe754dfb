"""Random traffic configurations and requests for a small fixed mesh, drawn from few values so that they often match.

Every routing rule has a unique mark such as `m12`, which it sets in the response header `x-rule`.
"""

import itertools
import json
import random
from collections.abc import Iterator
from typing import NamedTuple

from agent.cluster.state.chain_check import check_apply
from agent.common.definitions.resources import read_resources
from mesh.errors import Refused
from tests.support.gateways import istio_gateways
from tests.support.resources.field_table import manifest
from tests.support.sidecars.manifest_mesh import ManifestMesh

HOMES = {"api": "default", "shop": "store", "backup": "default"}
CALLERS = {
    "web": {"version": "v1"},
    "front": {"namespace": "store", "version": "v2"},
    "batch": {"namespace": "jobs", "service-account": "runner"},
}
CALLED = ("api", "shop")
UPSTREAMS = (*CALLED, "api:8080", "shop:8100")  # 8100 is the port `admin`, which only `shop` has
VERSIONS = ("v1", "v2")
PREFIXES = ("/a", "/a/b", "/b", "/%61", "/pkg.Shop")
PATHS = ("/", "/a", "/a/", "/a/b", "/ab", "/A/b", "/b/c", "/b/../a", "/%61/b", "//a", "/a%2Fb", "/pkg.Shop/Get")
METHODS = ("GET", "POST")
ALIAS = "alias"  # a name that only a resolver has
SITE = "site.test"
ORIGIN = "https://example.test"
PRINCIPALS = ("default/sa/web", "store/sa/front", "default/sa/front", "jobs/sa/runner", "jobs/sa/batch", "store/*")

Manifest = dict[str, object]


class Request(NamedTuple):
    """A request from one of `CALLERS`. `to` is the upstream: one of `UPSTREAMS`."""

    caller: str
    to: str
    method: str
    path: str
    headers: dict[str, str]


async def add_services(mesh: ManifestMesh) -> None:
    """Register the services that the configurations refer to."""
    for service in CALLED:
        for version in VERSIONS:
            admin_port = 8100 + VERSIONS.index(version) if service == "shop" else 0
            meta = {"version": version, "namespace": HOMES[service]}
            await mesh.add(service, f"{service}-{version}", admin_port=admin_port, **meta)
    await mesh.add("backup", version="v1")
    for caller, meta in CALLERS.items():
        await mesh.add(caller, calls=UPSTREAMS, **meta)


def random_request(rng: random.Random) -> Request:
    """Return a request that some of the generated conditions match."""
    to, method = rng.choice(("api", *UPSTREAMS)), rng.choice(METHODS)
    optional = {"x-user": rng.choice(("ann", "bob")), "x-old": "1", "host": "other.test:8080", "origin": ORIGIN}
    headers = {"host": to.partition(":")[0]} | {name: value for name, value in optional.items() if rng.random() < 0.4}
    if rng.random() < 0.15:
        method, headers = "OPTIONS", headers | {"origin": ORIGIN, "access-control-request-method": "POST"}
    path = rng.choice(PATHS) + rng.choice(("", "", "?q=1", "?q=2&r"))
    return Request(rng.choice(tuple(CALLERS)), to, method, path, headers)


class RandomConfig:
    """A generator of one configuration. Several kinds often configure the same service, so precedence matters."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._numbers = itertools.count(10)
        self._sources = (*CALLERS, "*")

    def manifests(self) -> list[Manifest]:
        """Return config entries and resources. `mesh apply` rejects some combinations."""
        found = [self._mesh_entry(), *self._caller_defaults()]
        is_http = self._chance(0.7)
        if is_http:
            found.append({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        for service in CALLED:
            found += self._consul_entries(service, is_http=is_http)
            if is_http or self._chance(0.3):
                found += self._routing_resources(service)
            found += self._security(service, is_http=is_http)
        if self._chance(0.15):
            found.append({"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "*", "Action": "deny"}]})
        self._rng.shuffle(found)
        return found

    def with_entrances(self) -> list[Manifest]:
        """Return a configuration that also has `ALIAS` and a gateway's site. Intentions also name the gateway."""
        self._sources = (*CALLERS, "*", "front", "edge")
        found = self.manifests()
        redirect = {"Service": "api", **self._some(0.3, ServiceSubset="v2")}
        found.append({"Kind": "service-resolver", "Name": ALIAS, "Redirect": redirect})
        if self._chance(0.7):
            source = {"Name": self._one("front", "*"), "Action": self._one("allow", "deny")}
            found.append({"Kind": "service-intentions", "Name": ALIAS, "Sources": [source]})
        if self._chance(0.4):
            by_header = {"when": [{"key": "request.headers[x-user]", "values": [self._one("ann", "bob")]}]}
            spec = {"action": "DENY", "rules": [by_header], "selector": {"matchLabels": {"app": "api"}}}
            found.append(self._resource("AuthorizationPolicy", spec, HOMES["api"]))
        rules = self._several(lambda: self._istio_rule(self._one(*CALLED)), 2)
        rules += [istio_gateways.to(_host(self._one(*CALLED)))] * self._chance(0.8)
        found += istio_gateways.gateway(), istio_gateways.routes("site", [SITE], *rules)
        if self._chance(0.4):
            selector = {"matchLabels": istio_gateways.SELECTOR}
            spec = {"action": self._one("ALLOW", "DENY"), "rules": [self._policy_rule()], "selector": selector}
            found.append(self._resource("AuthorizationPolicy", spec, "default"))
        return found

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _one(self, *choices):
        return self._rng.choice(choices)

    def _some(self, probability: float, **fields: object) -> dict[str, object]:
        return {name: value for name, value in fields.items() if self._chance(probability)}

    def _several(self, make, most: int = 3) -> list:
        return [make() for _ in range(self._rng.randint(1, most))]

    def _mark(self) -> str:
        return f"m{next(self._numbers)}"

    def _resource(self, kind: str, spec: object, namespace: str, **metadata: object) -> Manifest:
        return manifest(kind, spec, self._mark(), namespace=namespace, **metadata)

    def _namespace(self, service: str) -> str:
        """Return the service's namespace, or sometimes that of a caller."""
        return HOMES[service] if self._chance(0.75) else self._one("default", "store", "jobs")

    # -- Consul

    def _mesh_entry(self) -> Manifest:
        slashes = self._one("REJECT_REQUEST", "UNESCAPE_AND_REDIRECT", "UNESCAPE_AND_FORWARD")
        incoming = {"RequestNormalization": self._some(0.4, MergeSlashes=True, PathWithEscapedSlashesAction=slashes)}
        return {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True, "HTTP": {"Incoming": incoming}}

    def _caller_defaults(self) -> Iterator[Manifest]:
        for caller in CALLERS:
            if self._chance(0.15):
                override = {"Name": self._one(*CALLED), "Protocol": self._one("tcp", "http")}
                yield {"Kind": "service-defaults", "Name": caller, "UpstreamConfig": {"Overrides": [override]}}

    def _consul_entries(self, service: str, *, is_http: bool) -> Iterator[Manifest]:
        if self._chance(0.25):
            yield {"Kind": "service-defaults", "Name": service, "Meta": {"mesh-intentions": "audit"}}
        if self._chance(0.5):
            return
        subsets = {name: {"Filter": f"Service.Meta.version == {name}"} for name in (*VERSIONS, "v3")}
        default, failover = self._one(*subsets, "v3"), {"*": {"Service": "backup"}}
        resolver = self._some(0.6, DefaultSubset=default, Failover=failover)
        if self._chance(0.1):
            yield {"Kind": "service-resolver", "Name": service, "Redirect": {"Service": "backup"}}
            return
        yield {"Kind": "service-resolver", "Name": service, "Subsets": subsets, **resolver}
        if is_http and self._chance(0.7):
            weight = self._one(0, 30, 50)
            other = self._one({"ServiceSubset": "v2"}, {"Service": "backup"})
            edits = self._some(0.5, RequestHeaders={"Set": {"x-split": "1"}})
            splits = [{"Weight": weight, "ServiceSubset": "v1", **edits}, {"Weight": 100 - weight, **other}]
            yield {"Kind": "service-splitter", "Name": service, "Splits": splits}
        if is_http and self._chance(0.7):
            yield {"Kind": "service-router", "Name": service, "Routes": self._several(self._consul_route)}

    def _consul_route(self) -> dict[str, object]:
        path = self._one("PathPrefix", "PathPrefix", "PathExact")
        header = {"Name": "x-user", **self._one({"Exact": "ann"}, {"Present": True}), **self._some(0.3, Invert=True)}
        conditions = self._some(
            0.2, Header=[header], Methods=[self._one(*METHODS)], QueryParam=[{"Name": "q", "Exact": "1"}]
        )
        destination = self._one({"ServiceSubset": self._one(*VERSIONS, "v3")}, {"Service": "backup"}, {})
        edits = {"Set": {"x-user": "bob"}, "Add": {"x-old": "2"}}
        destination |= self._some(0.4, PrefixRewrite=self._one("/", "/b"), RequestHeaders=edits)
        return {
            "Match": {"HTTP": {path: self._one(*PREFIXES), **conditions, **self._some(0.2, CaseInsensitive=True)}},
            "Destination": {**destination, "ResponseHeaders": {"Set": {"x-rule": self._mark()}}},
        }

    # -- Istio and the Gateway API

    def _routing_resources(self, service: str) -> Iterator[Manifest]:
        host = _host(service)
        if self._chance(0.7):
            subsets = [{"name": name, "labels": {"version": name}} for name in (*VERSIONS, "v3")]
            yield self._resource("DestinationRule", {"host": host, "subsets": subsets}, self._namespace(service))
        for _ in range(self._one(0, 0, 1, 1, 2)):
            rules = self._several(lambda: self._istio_rule(service), 4)
            spec = {"hosts": [host], "http": rules, **self._some(0.15, exportTo=["."])}
            yield self._resource("VirtualService", spec, self._namespace(service))
        for kind in self._one((), (), (), (), ("GRPCRoute",), ("HTTPRoute",), ("HTTPRoute",) * 2, ("GRPCRoute",)):
            parent = {"group": "", "kind": "Service", "name": service, "namespace": HOMES[service]}
            rules = self._several(lambda kind=kind: self._gateway_rule(kind, service))
            spec = {"parentRefs": [parent | self._some(0.15, port=8080)], "rules": rules}
            yield self._resource(kind, spec, self._namespace(service))
        if self._chance(0.25):
            spec = {"host": host, "from": "v1", "to": "v2", "percent": self._one(0, 30, 50, 100)}
            yield self._resource("Canary", spec, HOMES[service])

    def _istio_match(self) -> dict[str, object]:
        uri = self._one({"prefix": self._one(*PREFIXES)}, {"exact": self._one(*PREFIXES)}, {"regex": "/a.*"})
        conditions = {
            "headers": {"x-user": self._one({"exact": "ann"}, {"prefix": "b"})},
            "withoutHeaders": {"x-old": {"exact": "1"}},
            "method": {"exact": self._one(*METHODS)},
            "queryParams": {"q": {"exact": "1"}},
            "authority": {"prefix": self._one("other", "API")},
            "sourceLabels": {"version": self._one(*VERSIONS)},
            "sourceNamespace": self._one("default", "store"),
            "port": self._one(8080, 8100),
        }
        return self._some(0.1, **conditions) | self._some(0.6, uri=uri) or {"uri": uri, "ignoreUriCase": True}

    def _istio_destination(self, service: str, weight: int) -> dict[str, object]:
        subset = {"host": _host(service), "subset": self._one(*VERSIONS, *VERSIONS, "v3")}
        destination = self._one(subset, subset, {"host": _host(service)}, {"host": _host(self._one(*HOMES))})
        edits = self._some(0.3, headers={"request": {"add": {"x-old": self._mark()}}})
        return {"destination": destination, "weight": weight, **edits}

    def _istio_rule(self, service: str) -> dict[str, object]:
        mark = self._mark()
        headers: dict[str, object] = {"response": {"set": {"x-rule": mark}}}
        rule = {"name": mark, "headers": headers, **self._some(0.8, match=self._several(self._istio_match, 2))}
        rule |= self._some(0.5, corsPolicy={"allowOrigins": [{"exact": ORIGIN}], "allowMethods": ["POST"]})
        if self._chance(0.15):
            parts = self._some(0.5, authority="new.test", redirectCode=308, scheme="https")
            return rule | {"redirect": {"uri": "/moved", **parts}}
        if self._chance(0.15):
            return rule | {"directResponse": {"status": self._one(200, 418), "body": {"string": mark}}}
        headers |= self._some(0.4, request={"set": {"x-user": "ann"}, "remove": ["x-old"]})
        regex = {"uriRegexRewrite": {"match": "^/a(.*)$", "rewrite": "/b\\1"}}
        rule |= self._some(
            0.6, rewrite=self._one({"uri": "/"}, {"uri": "/b"}, regex) | self._some(0.5, authority="inner")
        )
        rule |= self._some(0.2, fault={"abort": {"httpStatus": 502, "percentage": {"value": self._one(50, 100)}}})
        weights = self._one((100,), (100,), (50, 50), (30, 70), (0, 100))
        return rule | {"route": [self._istio_destination(service, weight) for weight in weights]}

    def _gateway_match(self, kind: str) -> dict[str, object]:
        headers = self._some(0.3, headers=[{"name": "x-user", "value": self._one("ann", "bob")}])
        if kind == "GRPCRoute":
            return headers or {"method": {"service": "pkg.Shop", **self._some(0.5, method=self._one("Get", "Put"))}}
        path = {"type": self._one("PathPrefix", "PathPrefix", "Exact"), "value": self._one("/", "/a", "/a/b", "/b")}
        others = self._some(0.2, method=self._one(*METHODS), queryParams=[{"name": "q", "value": "1"}])
        return {"path": path, **headers, **others}

    def _gateway_rule(self, kind: str, service: str) -> dict[str, object]:
        matches = self._several(lambda: self._gateway_match(kind), 2) if self._chance(0.8) else []
        filters = [_filter("ResponseHeaderModifier", set=[{"name": "x-rule", "value": self._mark()}])]
        rule = {"filters": filters, **({"matches": matches} if matches else {})}
        if self._chance(0.3):
            filters.append(_filter("RequestHeaderModifier", add=[{"name": "x-user", "value": "eve"}], remove=["x-old"]))
        if kind == "HTTPRoute":
            path = {"type": "ReplaceFullPath", "replaceFullPath": "/b"}
            if len(matches) == 1 and matches[0]["path"]["type"] == "PathPrefix":
                path = {"type": "ReplacePrefixMatch", "replacePrefixMatch": self._one("/", "/b")}
            if self._chance(0.2):
                filters.append(_filter("RequestRedirect", path=path, **self._some(0.5, hostname="new.test", port=81)))
                return rule
            if self._chance(0.4):
                filters.append(_filter("URLRewrite", path=path, **self._some(0.5, hostname="inner")))
        backends = zip((service, self._one(*HOMES)), self._one((1,), (1,), (1, 1), (0, 1), (0,)), strict=False)
        references = [{"name": name, "namespace": HOMES[name], "port": 8002, "weight": n} for name, n in backends]
        return rule | {"backendRefs": references}

    # -- authorization

    def _security(self, service: str, *, is_http: bool) -> Iterator[Manifest]:
        for destination in (service, *(("backup",) if service == CALLED[0] else ())):
            if self._chance(0.35 if is_http else 0.8):
                names = dict.fromkeys(self._rng.sample(self._sources, 2))
                sources = [{"Name": name, **self._intention(is_http=is_http)} for name in names]
                yield {"Kind": "service-intentions", "Name": destination, "Sources": sources}
        labels = self._one({"app": service}, {"app": service, "version": self._one(*VERSIONS)})
        selector = {"selector": {"matchLabels": labels}}
        for _ in range(self._one(0, 0, 1, 1, 2)):
            spec = {"action": self._one("ALLOW", "DENY"), "rules": self._several(self._policy_rule, 2)}
            dry_run = self._some(0.15, annotations={"istio.io/dry-run": "true"})
            namespace = self._one(HOMES[service], HOMES[service], "istio-system")
            yield self._resource("AuthorizationPolicy", spec | self._one(selector, selector, {}), namespace, **dry_run)
        if self._chance(0.3):
            spec = {"mtls": {"mode": self._one("STRICT", "PERMISSIVE")}} | self._one(selector, {})
            yield self._resource("PeerAuthentication", spec, HOMES[service])

    def _intention(self, *, is_http: bool) -> dict[str, object]:
        def permission() -> dict[str, object]:
            conditions = self._some(0.3, Methods=[self._one(*METHODS)], Header=[{"Name": "x-user", "Exact": "ann"}])
            path = self._one("/", "/a", "/b")
            return {"Action": self._one("allow", "deny"), "HTTP": {"PathPrefix": path, **conditions}}

        if is_http and self._chance(0.5):
            return {"Permissions": self._several(permission, 2)}
        return {"Action": self._one("allow", "deny")}

    def _policy_rule(self) -> dict[str, object]:
        principals = [f"cluster.local/ns/{one}" for one in self._rng.sample(PRINCIPALS, 2)]
        namespaces = [self._one("default", "store", "jobs")]
        source = self._one(
            {"principals": principals}, {"notPrincipals": principals}, {"namespaces": namespaces},
            {"notNamespaces": namespaces},
        )  # fmt: skip
        operation = self._one(
            {"paths": [self._one("/a*", "/b*", "/a/b")]}, {"methods": [self._one(*METHODS)]}, {"hosts": ["inner"]},
            {"notPaths": ["/b*"]}, {"ports": ["8000", "8100"]},
        )  # fmt: skip
        when = [{"key": "request.headers[x-user]", "values": ["ann"]}]
        parts = {"from": [{"source": source}], "to": [{"operation": operation}]}
        return self._some(0.6, **parts) | self._some(0.15, when=when) or parts


def _host(service: str) -> str:
    return f"{service}.{HOMES[service]}.svc.cluster.local"


def _filter(kind: str, **settings: object) -> dict[str, object]:
    field = "urlRewrite" if kind == "URLRewrite" else kind[0].lower() + kind[1:]
    return {"type": kind, field: settings}


async def accepted_config(mesh: ManifestMesh, rng: random.Random, generate=RandomConfig.manifests):
    """Return the manifests and entries of a random configuration that `mesh apply` accepts."""
    for _ in range(50):
        manifests = generate(RandomConfig(rng))
        reading = read_resources({"": "\n---\n".join(map(json.dumps, manifests)).encode()})
        assert not reading.faults
        entries = [one.entry for one in reading.accepted]
        try:
            await check_apply(mesh.backend, entries, (), datacenter="dc1")
        except Refused:
            continue
        return manifests, entries
    raise AssertionError("the generator makes too few valid configurations")
