"""The auth method and the binding rule with which one repository's CI jobs log in.

Anyone can get an ID token from these issuers, with any audience, and a repository's name can pass to a stranger. The
rule therefore selects by the repository's ID. It also selects refs and triggers, because a job that a pull request
or a comment starts may run a stranger's code. The audience keeps another cluster from replaying a token here.

Each job has an auth method of its own, whose deletion also deletes the rule and the logins.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agent.cli.common.client import Api
from agent.cli.common.repeats import Repeat, is_given
from agent.cli.setup.changes import Changes
from mesh.errors import Refused
from mesh.model.duration import format_duration, parse_duration_ns
from mesh.model.security.users import ADDED_MARK, user_name

METHOD_PREFIX: Final = "ci-"
JOB_S: Final = 3600.0
_READ_ONLY: Final = ("ID", "CreateIndex", "ModifyIndex")
_COMPARISON: Final = re.compile(r'value\.(\w+) == "([^"]*)"')
_TAG_MATCH: Final = re.compile(r"value\.ref matches `\^([^`]*)\$`")


class Platform(msgspec.Struct, frozen=True, kw_only=True):
    """The ID tokens of a CI system. `claims` has the accepted values. `setup` and `login` are printed for the job."""

    issuer: str
    id_claim: str
    ref_prefix: str
    tag_prefix: str
    claims: Mapping[str, Sequence[str]]
    setup: str
    login: str


GITHUB: Final = Platform(
    issuer="https://token.actions.githubusercontent.com",
    id_claim="repository_id",
    ref_prefix="refs/heads/",
    tag_prefix="refs/tags/",
    claims={"event_name": ("push", "schedule", "workflow_dispatch")},
    setup="permissions: {{id-token: write, contents: read}}",
    login="{login} -github-audience {audience}",
)
GITLAB: Final = Platform(
    issuer="https://gitlab.com",
    id_claim="project_id",
    ref_prefix="",
    tag_prefix="",
    claims={"ref_type": ("branch",), "ref_protected": ("true",), "pipeline_source": ("push", "schedule", "web")},
    setup="id_tokens: {{MESH_ID_TOKEN: {{aud: {audience}}}}}",
    login="printenv MESH_ID_TOKEN | {login} -bearer-token-file -",
)


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The jobs on some branches and tags of one repository. A tag may contain the wildcard `*`."""

    method: str
    platform: Platform
    repository: int
    branches: Sequence[str]
    issuer: str
    tags: Sequence[str] = ()
    overrides: Mapping[str, Sequence[str]] = {}

    @property
    def user(self) -> str:
        return user_name("user", self.method, str(self.repository))

    @property
    def claims(self) -> Mapping[str, Sequence[str]]:
        """The accepted values of each claim, without the tags."""
        refs = [self.platform.ref_prefix + branch for branch in self.branches]
        claims = {self.platform.id_claim: (str(self.repository),), "ref": refs, **self.platform.claims}
        if self.tags and self.platform is GITHUB:
            claims["event_name"] = (*claims["event_name"], "release")
        return {**claims, **self.overrides}

    @property
    def selector(self) -> str:
        choices = {claim: [f'value.{claim} == "{value}"' for value in values] for claim, values in self.claims.items()}
        patterns = (re.escape(self.platform.tag_prefix + tag).replace(r"\*", ".*") for tag in self.tags)
        tags = [f"value.ref matches `^{pattern}$`" for pattern in patterns]
        if tags and self.platform is GITLAB:  # its ref alone does not distinguish a tag from a branch
            del choices["ref_type"]
            choices["ref"] = [f'{choice} and value.ref_type == "branch"' for choice in choices["ref"]]
            tags = [f'{choice} and value.ref_type == "tag"' for choice in tags]
        choices["ref"] += tags
        return " and ".join(f"({' or '.join(alternatives)})" for alternatives in choices.values())


def _stored_job(given: Job, selector: str) -> Job | None:
    """Return the job that has this selector, or None if a user has edited it."""
    platform, claims = given.platform, dict[str, tuple[str, ...]]()
    for claim, value in _COMPARISON.findall(selector):
        claims[claim] = (*claims.get(claim, ()), value)
    patterns = (pattern.removeprefix(platform.tag_prefix) for pattern in _TAG_MATCH.findall(selector))
    tags = [pattern.replace(".*", "*").replace("\\", "") for pattern in patterns]
    if tags:
        claims.pop("ref_type", None)
    refs = (ref for ref in claims.get("ref", ()) if ref.startswith(platform.ref_prefix))
    plain = replace(given, branches=[ref.removeprefix(platform.ref_prefix) for ref in refs], tags=tags, overrides={})
    overrides = {claim: values for claim, values in claims.items() if values != tuple(plain.claims.get(claim, ()))}
    return stored if (stored := replace(plain, overrides=overrides)).selector == selector else None


def _flags_of(stored: Job, given: Job) -> dict[str, Any]:
    """Return the flags of a stored job. The claim `ref` and the flags -branch and -tag replace each other."""
    claims = {claim: list(values) for claim, values in stored.overrides.items()}
    if "ref" in given.overrides:
        return {"claim": claims}
    if given.branches or given.tags:
        claims.pop("ref", None)
    return {"claim": claims, "branch": stored.branches, "tag": stored.tags}


def _require_possible(job: Job) -> None:
    """Raise Refused if a claim asks for tags, but the job accepts none."""
    if job.tags and "ref_type" in job.overrides:
        raise Refused("-tag already sets the claim ref_type; leave that claim out, with -reset if it is stored")
    refs = job.claims["ref"]
    has_tags = job.tags or any(ref.startswith(job.platform.tag_prefix) and ref != "main" for ref in refs)
    for claim, value in (("event_name", "release"), ("ref_type", "tag")):
        if value in job.claims.get(claim, ()) and not has_tags:
            raise Refused(f"a job with {claim}={value} runs for a tag, not a branch; add a flag such as -tag 'v*'")


def _issuer(job: Job, method: dict[str, Any], rules: list[dict[str, Any]]) -> str:
    """Return a job's issuer, which never changes: a repository is an issuer and an ID."""
    if not method:
        return job.issuer or job.platform.issuer
    if [(rule.get("Description"), rule["BindName"]) for rule in rules] != [(ADDED_MARK, str(job.repository))]:
        raise Refused(f"the auth method {job.method} is not that of this repository; choose another name")
    issuer = str(method["Config"].get("OIDCDiscoveryURL", ""))
    if job.issuer not in ("", issuer) or job.platform.id_claim not in method["Config"].get("ClaimMappings", ()):
        raise Refused(
            f"{job.user} is a repository at {issuer}, and the same ID elsewhere is another repository. Choose "
            f"another name, or first run `mesh user remove {job.user}`"
        )
    return issuer


def _method(job: Job, ttl_s: float, audience: str) -> dict[str, Any]:
    mappings = {claim: claim for claim in job.claims}
    return {
        "Name": job.method,
        "Type": "jwt",
        "Description": ADDED_MARK,
        "MaxTokenTTL": format_duration(ttl_s),
        "Config": {"OIDCDiscoveryURL": job.issuer, "BoundAudiences": [audience], "ClaimMappings": mappings},
    }


def _rule(job: Job) -> dict[str, Any]:
    return {
        "AuthMethod": job.method,
        "Description": ADDED_MARK,
        "Selector": job.selector,
        "BindType": "user",
        "BindName": str(job.repository),
    }


def _writable(row: dict[str, Any]) -> dict[str, Any]:
    return {field: value for field, value in row.items() if value and field not in _READ_ONLY}


def admit_job(changes: Changes, api: Api, given: Job) -> str:
    """Create or update the auth method and its binding rule, and return the audience."""
    path = f"/v1/acl/auth-method/{given.method}"
    response = api.attempt("GET", path, accept=(404,))
    former = response.json() if response.is_success else {}
    rules = api.attempt("GET", "/v1/acl/binding-rules", {"authmethod": given.method}).json()
    given = replace(given, issuer=_issuer(given, former, rules))
    stored = _stored_job(given, rules[0].get("Selector", "")) if former else None
    former_s = parse_duration_ns(former.get("MaxTokenTTL") or "0s") / 1e9
    repeat = Repeat(
        {**(_flags_of(stored, given) if stored else {}), "ttl_s": None if former_s in (0, JOB_S) else former_s}
    )
    flags, is_edited = repeat.flags, bool(former) and not (stored or repeat.is_reset)
    if is_edited and any(map(is_given, ("branch", "tag", "claim"))):
        raise Refused(f"the binding rule of {given.method} was edited; edit it again, or replace it with -reset")
    has_refs = flags["branch"] or flags["tag"] or "ref" in flags["claim"]
    if not has_refs and any(map(is_given, ("branch", "tag"))):  # as from an unset variable, which must not admit `main`
        raise Refused("an empty -branch or -tag leaves no branch and no tag; specify one, such as -branch main")
    branches = flags["branch"] or (() if flags["tag"] else ("main",))
    job = replace(given, branches=branches, tags=flags["tag"], overrides=flags["claim"])
    _require_possible(job)
    audience = str(api.attempt("GET", "/v1/connect/ca/roots").json()["TrustDomain"])
    method, rule = _method(job, flags["ttl_s"] or JOB_S, audience), _rule(job)
    if former:
        before = _method(stored or job, former_s or JOB_S, audience)
        method = repeat.merge(f"the auth method {job.method}", before, _writable(former), method)
        rule = repeat.merge("its binding rule", _rule(stored or job), _writable(rules[0]), rule)
    put = partial(api.attempt, "PUT", path if rules else "/v1/acl/auth-method")
    text = f"Write the auth method {job.method}, for logins of {method.get('MaxTokenTTL')} from {job.issuer}"
    changes.make(text, partial(put, body=method))
    changes.on_failure(partial(put, body=former) if rules else partial(api.attempt, "DELETE", path))
    shown = {**job.claims, "ref": [*job.claims["ref"], *(f"the tag {tag}" for tag in job.tags)]}
    if job.tags:
        shown.pop("ref_type", None)
    accepted = "; ".join(f"{claim} {' or '.join(values)}" for claim, values in shown.items())
    if is_edited:
        accepted = rule.get("Selector", "any claims")
    put = partial(api.attempt, "PUT", "/v1/acl/binding-rule" + (f"/{rules[0]['ID']}" if rules else ""))
    changes.make(f"Accept jobs with {accepted}", partial(put, body=rule))
    if rules:
        changes.on_failure(partial(put, body=rules[0]))
    return audience
