"""An invitation logs in once, and a job's binding rule admits only its own repository, branches and triggers."""

import itertools

import pytest
import trio
from click.testing import CliRunner
from msgspec.structs import replace

from agent.cli.main import cli
from agent.cli.users.jobs import GITHUB, GITLAB, Job
from agent.common.rpc.calls import InviteCall, LoginCall
from agent.server.leader.invitations import Invitations
from mesh.acl.gateway_tokens import as_edited
from mesh.acl.logins import Identity, bound_user
from mesh.errors import PermissionDenied, Refused
from mesh.model.command import COMMAND_CODEC, AclSet, FormatsBegin
from mesh.model.formats import LEVEL
from mesh.model.security.acl import AclAuthMethod, AclBindingRule, Invitation
from mesh.model.security.users import INVITED, User
from mesh.state.backups.kept_credentials import keep_credentials
from mesh.state.fsm import Fsm
from mesh.state.store import Store

ANN = "user:invited/ann"


class Leader:
    def __init__(self):
        self.fsm, self.numbers, self.now_s = Fsm(Store()), itertools.count(2), 1000.0
        self.fsm.apply(1, COMMAND_CODEC.encode(FormatsBegin(LEVEL)))
        self.table, secrets = self.fsm.store.acl, (f"secret-{one}" for one in itertools.count())
        self.invitations = Invitations(
            self.fsm.store, self.apply, is_primary=True, new_uuid=secrets.__next__, unix_time_s=lambda: self.now_s
        )

    async def apply(self, command):
        await trio.lowlevel.checkpoint()
        return self.fsm.apply(next(self.numbers), COMMAND_CODEC.encode(command))

    async def invite(self, **fields):
        call = InviteCall(invitation=Invitation(life_s=600.0, **fields), description="", ttl_s=60.0)
        return (await self.invitations.create(call))[1]

    async def log_in(self, code, **fields):
        try:
            return await self.invitations.redeem(LoginCall(INVITED, code, **fields))
        except PermissionDenied:
            return None


async def test_one_of_several_concurrent_logins_gets_the_token():
    leader = Leader()
    code = await leader.invite(user=ANN)
    assert (leader.table.token_of(code), leader.table.user_logins) == (None, {})
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(lambda: leader.log_in(code, public_key=b"key"))
    (token,) = leader.table.select("token")
    assert (token.user, token.expires_at_s, token.is_local) == (User(name=ANN, public_key=b"key"), 1600.0, True)


async def test_an_expired_invitation_is_denied_before_it_is_deleted():
    leader = Leader()
    code = await leader.invite(roles=("reader",))
    leader.now_s += 60.0
    assert await leader.log_in(code) is None


async def test_a_login_that_does_not_fit_is_denied_and_leaves_the_invitation_valid():
    leader = Leader()
    link, code = await leader.invite(roles=("reader",)), await leader.invite(user=ANN)
    assert [await leader.log_in(link, needs_user=True), await leader.log_in(code)] == [None, None]
    assert (await leader.log_in(link)).roles == ("reader",)
    assert await leader.log_in(code, needs_user=True, public_key=b"key")


async def test_the_stored_invitation_neither_logs_in_nor_can_be_copied():
    leader = Leader()
    await leader.invite(roles=("reader",))
    (row,) = leader.table.select("token")
    assert [await leader.log_in(row.accessor), await leader.log_in(row.secret), row.roles] == [None, None, ()]
    assert as_edited(leader.table, replace(row, accessor="other")).invitation is None


async def test_a_restore_revives_no_invitation():
    backup = Leader()
    code = await backup.invite(roles=("reader",))
    keep_credentials(backup.fsm.store, Store(), next(backup.numbers))
    assert await backup.log_in(code) is None


async def test_an_auth_method_of_the_same_name_keeps_its_users():
    leader = Leader()
    await leader.apply(AclSet(AclAuthMethod(INVITED, "jwt")))
    with pytest.raises(Refused, match="another name"):
        await leader.invite(user=ANN)


@pytest.mark.parametrize(
    ("platform", "own", "others"),
    [
        (
            GITHUB,
            {"repository_id": "42", "ref": "refs/heads/main", "event_name": "push"},
            {"repository_id": "420", "ref": "refs/tags/main", "event_name": "pull_request_target"},
        ),
        (
            GITLAB,
            {
                "project_id": "42",
                "ref": "main",
                "ref_type": "branch",
                "ref_protected": "true",
                "pipeline_source": "push",
            },
            {
                "project_id": "7",
                "ref": "main2",
                "ref_type": "tag",
                "ref_protected": "false",
                "pipeline_source": "merge_request_event",
            },
        ),
    ],
)
def test_a_job_with_another_or_a_missing_claim_is_no_user(platform, own, others):
    job = Job(method="ci-deploy", platform=platform, repository=42, branches=("main", "release/1.0"), issuer="")

    def user(claims):
        rule = AclBindingRule("1", job.method, "user", "42", selector=job.selector)
        return bound_user([rule], Identity({f"value.{name}": value for name, value in claims.items() if value}))

    assert user(own).name == job.user
    assert not any(user(own | {name: value}) for name in own for value in (others[name], ""))


@pytest.mark.parametrize("branch", ['a" or value.ref != "a', "release/*", "refs/tags/v1"])
def test_a_branch_that_the_selector_would_misread_is_rejected(branch):
    result = CliRunner().invoke(cli, ["user", "add", "deploy", "-github", "42", "-calls", "db", "-branch", branch])
    assert "is not the name of one branch" in result.output
