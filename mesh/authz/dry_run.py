"""Dry run of proposed rules against observed traffic. Nothing is enforced or written.

An edge is the observed traffic with one caller, service, method and path. Each edge is evaluated under the current and
the proposed rules. Headers and IP addresses are not recorded, so the outcome is "depends" if a rule tests them. So it
is if the protocol changes to one that the caller or the application may not speak. A path with wildcards, such as
`/orders/*`, is evaluated on recorded sample paths. The outcome is also "depends" if some samples are denied and others
are not.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Literal

import msgspec
from msgspec.structs import replace

from mesh.authz.edges import Edge, ObservedListener
from mesh.authz.observed import OVERFLOW_PATH
from mesh.authz.peers import with_peers
from mesh.authz.policy import Policy
from mesh.authz.rules import SourceRule, reads_addresses, source_rules
from mesh.authz.verdict import Verdict
from mesh.model.intentions.intention import WILDCARD, Intention, split_source, wildcard_for
from mesh.model.intentions.pairs import SUCCEEDED, PairRow
from mesh.model.security.users import UserRef, is_user_name
from mesh.names import ServiceRef, fold

Outcome = Literal["allow", "deny", "audit", "depends"]
Change = Literal["cut", "may-cut", "opened", "may-open", "audited", "none"]

_ORDER: tuple[Change, ...] = ("cut", "may-cut", "opened", "may-open", "audited", "none")
_HTTP_PROTOCOLS = ("http", "http2")


class EvaluatedEdge(msgspec.Struct, frozen=True):
    """The dry-run outcome for the observed calls with one caller, destination, method and path.

    `allowed` and `denied` are the observed numbers of calls. `now` and `proposed` are the outcomes under the current
    and the proposed intentions. `rules` holds the names of the proposed rules that would decide; an empty name is the
    default policy. An empty `source` means callers without an identity. `namespace` is the caller's; intentions apply
    to a service in every namespace.
    """

    source: str
    destination: str
    method: str
    path: str
    allowed: int
    denied: int
    now: Outcome
    proposed: Outcome
    change: Change
    rules: tuple[str, ...]
    samples: tuple[str, ...] = ()
    namespace: str = ""
    open: int = 0  # the connections and long calls among `allowed` that are still open
    last_day: int = 0  # as in `Edge`


class Enforcement(msgspec.Struct, frozen=True):
    """The settings with which one sidecar handles a listener's calls.

    `http` is true if it reads them as requests. `protocol` is `auto`, `tcp`, `http` or `http2`, or empty if unknown.
    `checks` are the settings that can reject a request by what is not recorded, such as the issuers of JWTs.
    """

    rules: tuple[SourceRule, ...]
    default_allow: bool
    audit: bool
    http: bool
    protocol: str = ""
    accepts_plaintext: bool = True
    checks: tuple[object, ...] = ()
    verifies_jwts: bool = False


Transition = tuple[Enforcement, Enforcement]  # of one sidecar: the current settings, and the proposed ones


def replace_intentions(
    current: Iterable[Intention], proposed: Sequence[Intention], destinations: Iterable[str]
) -> list[Intention]:
    """Return the `current` intentions without those for the services in `destinations`, followed by `proposed`."""
    named = frozenset(map(fold, destinations))
    return [rule for rule in current if fold(rule.destination) not in named] + list(proposed)


def stored_listeners(
    rows: Iterable[PairRow], recent: Iterable[ObservedListener], ends_audit: Callable[[str], bool] = lambda _: False
) -> list[ObservedListener]:
    """Return the stored pairs that had no successful call in the `recent` traffic, as edges without a path.

    If a service's audit mode ends, also return its audited HTTP pairs: their recent calls may have had other paths.
    """
    active = {
        (fold(one.service), one.http, fold(edge.source), edge.namespace)
        for one in recent
        for edge in one.edges
        if edge.allowed
    }
    edges: dict[tuple[str, bool], list[Edge]] = {}
    added = set()
    for pair, seen in sorted(rows, key=lambda row: -row[1].last_day):
        http = pair.protocol == "http"
        key = pair.destination, http, pair.source, pair.namespace
        is_audited = http and pair.outcome == "learned" and ends_audit(pair.destination)
        if pair.outcome in SUCCEEDED and key not in added and (is_audited or key not in active):
            added.add(key)
            method, path = ("*", OVERFLOW_PATH) if http else ("", "")
            edge = Edge(pair.source, method, path, 0, 0, namespace=pair.namespace, last_day=seen.last_day)
            edges.setdefault((pair.destination, http), []).append(edge)
    return [ObservedListener(service, http, 0.0, tuple(found)) for (service, http), found in edges.items()]


class ListenerVerdicts:
    """The compiled settings of one listener, for calls that were not observed."""

    def __init__(self, service: str, settings: Enforcement) -> None:
        self.rules = settings.rules
        self._side = _Side(service, settings, settings)

    def possible(self, edge: Edge, identities: Sequence[ServiceRef]) -> list[list[Verdict]]:
        """Return the verdicts that the listener can give to each identity of an edge's caller."""
        return [self._side.verdicts(edge, caller) for caller in identities or [_caller_of(edge)]]


def evaluate(
    listeners: Iterable[ObservedListener],
    current: Sequence[Intention],
    proposed: Sequence[Intention],
    *,
    default_allow: bool,
    audited: Callable[[str], bool] = lambda _: False,
    enforced: Callable[[str], bool] = lambda _: False,
    sidecars: Callable[[ObservedListener], Sequence[Transition]] = lambda _: (),
    identities: Callable[[Edge], Sequence[ServiceRef]] = lambda _: (),
) -> tuple[EvaluatedEdge, ...]:
    """Evaluate the traffic that the listeners observed under both the current and the proposed rules.

    Return one outcome per caller, service, method and path. Calls that would become denied come first, and outcomes of
    the same kind are sorted by descending number of calls. `audited(service)` must return whether the whole service is
    in audit mode. `enforced(service)` must return whether the proposal ends audit mode for that service.

    `sidecars` returns the settings of the sidecars that may have received a listener's calls. If it returns none, only
    the intentions are evaluated. `identities` returns those that an edge's caller may have, for authorization policies.
    """
    evaluated: list[EvaluatedEdge] = []
    for listener in listeners:
        service, audit = listener.service, audited(listener.service)
        transitions = sidecars(listener) or [
            (
                _of_intentions(listener, current, default_allow=default_allow, audit=audit),
                _of_intentions(listener, proposed, default_allow=default_allow, audit=audit, enforce=enforced(service)),
            )
        ]
        sides = [(_Side(service, before, before), _Side(service, after, before)) for before, after in transitions]
        for edge in listener.edges:
            callers = identities(edge) or [_caller_of(edge)]
            evaluated.append(_worst([_evaluate_edge(edge, one, service, *pair) for pair in sides for one in callers]))
    evaluated.sort(
        key=lambda one: (
            _ORDER.index(one.change),
            -one.allowed - one.denied,
            one.destination,
            one.source,
            one.method,
            one.path,
        )
    )
    return tuple(evaluated)


def _caller_of(edge: Edge) -> ServiceRef:
    if is_user_name(edge.source):
        return UserRef(edge.source, groups=edge.groups)
    return ServiceRef(edge.source, edge.namespace)


def _of_intentions(
    listener: ObservedListener,
    intentions: Iterable[Intention],
    *,
    default_allow: bool,
    audit: bool,
    enforce: bool = False,
) -> Enforcement:
    rules = source_rules(one for one in intentions if fold(one.destination) in (fold(listener.service), WILDCARD))
    if enforce:
        rules, audit = tuple(replace(rule, audit=False) for rule in rules), False
    peers = {split_source(edge.source)[0] for edge in listener.edges} - {""}  # assume that it is exported to them
    return Enforcement(with_peers(rules, peers, default_allow=default_allow), default_allow, audit, listener.http)


class _Side:
    """The current or the proposed settings of one sidecar, compiled. The calls were observed under `current`."""

    def __init__(self, service: str, settings: Enforcement, current: Enforcement) -> None:
        if current.protocol == "auto" and current.http and settings.protocol == "http":
            settings = replace(settings, protocol="auto")  # these calls were detected as HTTP, so nothing changes
        self._settings, self._current = settings, current
        self._intentions = tuple(rule for rule in settings.rules if not rule.policies)
        self._policy = self._compile(service, settings.rules)
        # Without an address, a connection gets the strictest verdict. This gives the most lenient one.
        is_uncertain = not settings.http and reads_addresses(settings.rules)
        self._lenient = self._compile(service, self._intentions) if is_uncertain else None

    def _compile(self, service: str, rules: Iterable[SourceRule]) -> Policy:
        own = self._settings
        return Policy(rules, default_allow=own.default_allow, service=service, http=own.http, audit=own.audit)

    def applying_to(self, edge: Edge) -> tuple[list[SourceRule], Enforcement]:
        """Return the intentions that apply to an edge's caller, and the settings without any intentions."""
        source = edge.source
        if is_user_name(source):
            names = {fold(name) for name in (source, *edge.groups)}
            intentions = [rule for rule in self._intentions if fold(rule.source) in names]
        else:
            intentions = [rule for rule in self._intentions if rule.source in (source, wildcard_for(source))][:1]
        return intentions, replace(self._settings, rules=tuple(rule for rule in self._settings.rules if rule.policies))

    def verdicts(self, edge: Edge, caller: ServiceRef) -> list[Verdict]:
        """Return every verdict that is possible for the observed calls in `edge`."""
        own, current = self._settings, self._current
        if not edge.source and not own.accepts_plaintext:
            return [Verdict(allowed=False, rule="strict mTLS")]
        if own.protocol == "auto" and own.verifies_jwts and not own.http:
            return [Verdict(allowed=False, rule="JWT verification needs http")]
        found = self._authorization(edge, caller)
        if own.protocol != current.protocol and own.protocol in _HTTP_PROTOCOLS:
            mismatch = Verdict(allowed=False, rule=f"the protocol becomes {own.protocol}")
            is_known = current.protocol == "auto" and not edge.method  # it was detected not to be HTTP
            return [mismatch] if is_known else [mismatch, *found]
        if own.http and any(one not in current.checks for one in own.checks):
            found.append(Verdict(allowed=False, rule="a new check of JWTs or paths, or external authorization"))
        return found

    def _authorization(self, edge: Edge, caller: ServiceRef) -> list[Verdict]:
        if not self._settings.http:
            verdict = self._policy.connection(caller)
            return [verdict] if verdict.allowed or not self._lenient else [verdict, self._lenient.connection(caller)]
        if edge.path == OVERFLOW_PATH or not edge.method:
            return list(self._policy.possible(caller))
        method = edge.method.encode("latin-1", "replace")
        paths = edge.samples or (edge.path,)  # paths that are too long to store have no samples
        return [
            verdict
            for path in paths
            for verdict in self._policy.foresee(caller, method, path.encode("latin-1", "replace"))
        ]


def _worst(results: Sequence[EvaluatedEdge]) -> EvaluatedEdge:
    """Merge the results of an edge at several sidecars. It is not known which of them received its calls."""
    worst = min(results, key=lambda one: _ORDER.index(one.change))
    if worst.change == "cut" and any(one.proposed != "deny" for one in results):
        return replace(worst, change="may-cut", proposed="depends")
    if worst.change == "opened" and any(one.proposed in ("deny", "depends") for one in results):
        return replace(worst, change="may-open", proposed="depends")
    return worst


def _evaluate_edge(edge: Edge, caller: ServiceRef, service: str, before: _Side, after: _Side) -> EvaluatedEdge:
    future = after.verdicts(edge, caller)
    now, then = outcome_of(before.verdicts(edge, caller)), outcome_of(future)
    return EvaluatedEdge(
        source=edge.source,
        destination=service,
        method=edge.method,
        path=edge.path,
        allowed=edge.allowed,
        denied=edge.denied,
        now=now,
        proposed=then,
        change=_change(edge, now, then, same=before.applying_to(edge) == after.applying_to(edge)),
        rules=tuple(dict.fromkeys(verdict.rule for verdict in future)),
        samples=edge.samples,
        namespace=edge.namespace,
        open=edge.open,
        last_day=edge.last_day,
    )


def outcome_of(verdicts: Sequence[Verdict]) -> Outcome:
    """Summarize the verdicts that a call can get."""
    kinds = {"audit" if one.audit_denied else "allow" if one.allowed else "deny" for one in verdicts}
    if len(kinds) > 1:
        return "depends" if "deny" in kinds else "audit"
    if "allow" in kinds:
        return "allow"
    return "deny" if "deny" in kinds else "audit"


def _change(edge: Edge, now: Outcome, then: Outcome, *, same: bool) -> Change:
    if same:
        return "none"
    passes = now in ("allow", "audit") or (now == "depends" and (edge.allowed > 0 or edge.last_day > 0))
    stopped = now == "deny" or (now == "depends" and edge.denied > 0)
    match then:
        case "deny":
            return "cut" if passes else "none"
        case "depends":
            return "may-cut" if passes else "may-open"
        case "allow":
            return "opened" if stopped else "none"
        case "audit":
            return "opened" if stopped else "audited" if now != "audit" else "none"
