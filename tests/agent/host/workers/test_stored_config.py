"""The configuration on disk: it is never older than a rule in effect, and an unusable file starts nothing."""

import errno
import random
import stat
import time
from dataclasses import replace as with_fields

import pytest
import trio
from msgspec.structs import replace

from agent.host.sidecars.rule_index import RuleIndex
from agent.host.workers import config_files, stored_config
from agent.host.workers.config_files import ConfigFiles, file_name
from agent.host.workers.stored_config import REFRESH_S, StorageContext, StoredConfig
from mesh.model.query import ReadMeta
from mesh.proxy.same_rules import has_same_rules
from mesh.proxy.sidecar_config import EndpointConfig
from tests.support.agents.workers import Authority

pytestmark = pytest.mark.slow

CONFIG = Authority().two_hops(outbound_port=9191, inbound_port=21000, app_port=8080, version=0)
WEB, API = CONFIG.sidecars


@pytest.fixture(autouse=True)
def _inline_threads(monkeypatch):
    """The simulated clock would jump while a thread works. Other tasks still run before and after each call."""

    async def run_sync(function, *arguments, **_options):
        await trio.sleep(0.001)
        result = function(*arguments)
        await trio.sleep(0.001)
        return result

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


@pytest.fixture
def context(tmp_path):
    return StorageContext(
        data_dir=tmp_path,
        host=b"node",
        unix_time_s=time.time,
        is_cut_off=bool,
        is_rejected=bool,
        proxy_ids=lambda: (WEB.proxy_id, API.proxy_id),
        is_registered=lambda _config: True,
        sync_rule_index=lambda: None,
    )


def with_endpoint(number, **fields):
    (listener,) = WEB.outbound
    target = replace(listener.target, endpoints=(EndpointConfig(f"api-{number}", "10.0.0.1", 1),), **fields)
    return replace(WEB, outbound=(replace(listener, target=target),))


async def apply(stored, *sidecars):
    config = replace(CONFIG, sidecars=sidecars)
    await stored.withdraw(config)
    stored.keep(config)


async def store(context):
    stored = StoredConfig(context)
    await apply(stored, WEB, API)
    await stored.flush()


async def after_reboot(context):
    config = await StoredConfig(context).load()
    return {one.service: one for one in config.sidecars} if config else {}


async def test_the_next_agent_reads_private_files(autojump_clock, context, tmp_path):
    await store(context)
    assert await after_reboot(context) == {"web": WEB, "api": API}
    modes = {(path.is_dir(), stat.S_IMODE(path.stat().st_mode)) for path in tmp_path.rglob("*")}
    assert modes == {(True, 0o700), (False, 0o600)}


@pytest.mark.parametrize("seed", range(5))
async def test_a_power_cut_at_any_moment_leaves_the_current_rules_or_none(
    autojump_clock, nursery, context, tmp_path, monkeypatch, seed
):
    """The disk may keep any version of the file that it has had since its folder was last synced."""
    rng, stored, files = random.Random(seed), StoredConfig(context), ConfigFiles(tmp_path, "", b"node")
    name, possible, finish = file_name(API.proxy_id), [], ConfigFiles.finish

    def on_disk():
        return list(files.read(name).sidecars) if name in files.names() else []

    def synced(_folder):
        possible[:] = on_disk()

    def finished(*arguments, **options):
        finish(*arguments, **options)
        possible.extend(on_disk())

    monkeypatch.setattr(config_files, "sync_folder", synced)
    monkeypatch.setattr(ConfigFiles, "finish", finished)
    nursery.start_soon(stored.run)
    for rule in range(60):
        api = replace(API, inbound=replace(API.inbound, connections_max=rule))
        await apply(stored, WEB, api)
        assert set(possible) <= {api}
        await trio.sleep(rng.choice((0.0, 0.0015, 0.02, rng.uniform(0, 2))))
        assert set(possible) <= {api}
    await trio.sleep(3)
    assert (await after_reboot(context))["api"] == api


async def test_changing_endpoints_keep_the_file_and_cause_few_writes(autojump_clock, nursery, context, monkeypatch):
    stored, written, write = StoredConfig(context), [], config_files.replace_file
    monkeypatch.setattr(config_files, "replace_file", lambda path, data: (written.append(path), write(path, data)))
    nursery.start_soon(stored.run)
    for number in range(600):
        await apply(stored, with_endpoint(number), API)
        await trio.sleep(0.1)
        assert number < 10 or number % 50 or len(await after_reboot(context)) == 2
    await trio.sleep(REFRESH_S + 2)
    assert (await after_reboot(context))["web"] == with_endpoint(599)
    assert len(written) <= 3 + trio.current_time() / REFRESH_S


def test_an_endpoint_without_mtls_counts_as_a_rule():
    assert has_same_rules(with_endpoint(1), with_endpoint(2))
    assert not has_same_rules(with_endpoint(1, plain=True), with_endpoint(2, plain=True))
    assert not has_same_rules(with_endpoint(1), with_endpoint(1, expected_spiffe_ids=()))


@pytest.mark.parametrize(
    ("fault", "left", "message"),
    [
        ("damaged", ["web"], "it is damaged"),
        ("empty", ["web"], "it is damaged"),
        ("foreign", [], "from another node"),
        ("release", [], "wrote it, and this is 9.0.0"),
        ("expired", [], "its stored certificate has expired"),
        ("deregistered", ["web"], ""),
    ],
)
async def test_an_unusable_file_starts_no_proxy(autojump_clock, context, monkeypatch, caplog, fault, left, message):
    await store(context)
    path = context.data_dir / "proxy-configs/sidecars" / file_name(API.proxy_id)
    if fault in ("damaged", "empty"):
        path.write_bytes(path.read_bytes()[:-1] if fault == "damaged" else b"")
    elif fault == "release":
        monkeypatch.setattr(config_files, "VERSION", "9.0.0")
    changes = {
        "foreign": {"host": b"other"},
        "expired": {"unix_time_s": lambda: time.time() + 86400},
        "deregistered": {"is_registered": lambda config: config.service == "web"},
    }
    assert list(await after_reboot(with_fields(context, **changes.get(fault, {})))) == left
    assert message in caplog.text


async def test_the_files_of_proxies_that_are_gone_are_deleted(autojump_clock, context):
    await store(context)
    assert await StoredConfig(with_fields(context, proxy_ids=lambda: (WEB.proxy_id,))).prune()
    assert list(await after_reboot(context)) == ["web"]
    await StoredConfig(context).withdraw(CONFIG)  # the next agent's first rules supersede all files
    assert await after_reboot(context) == {}


async def test_a_rejected_agent_restores_nothing_and_deletes_the_files(autojump_clock, nursery, context):
    await store(context)
    stored = StoredConfig(with_fields(context, is_rejected=lambda: True))
    assert await stored.load() is None
    assert stored.still_registered(CONFIG).sidecars == ()
    nursery.start_soon(stored.run)
    await trio.sleep(2)
    assert not list(context.data_dir.glob("proxy-configs/*/*"))


async def test_a_running_agent_has_no_files_while_it_is_rejected(autojump_clock, nursery, context):
    stored = StoredConfig(with_fields(context, is_rejected=lambda: is_rejected))
    nursery.start_soon(stored.run)
    for is_rejected in (False, True, True, False):
        if is_rejected or not trio.current_time():
            await apply(stored, with_endpoint(int(trio.current_time())), API)
        await trio.sleep(REFRESH_S + 3)
        assert len(list(context.data_dir.glob("proxy-configs/*/*"))) == (0 if is_rejected else 3)


async def test_a_deny_does_not_wait_for_a_failing_disk_and_the_deletion_is_repeated(
    autojump_clock, nursery, context, monkeypatch, caplog
):
    stored = StoredConfig(context)
    nursery.start_soon(stored.run)
    await apply(stored, WEB, API)
    await trio.sleep(2)
    denying = replace(API, inbound=replace(API.inbound, default_allow=False))

    def fail(*_arguments):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(ConfigFiles, "remove", fail)
        await apply(stored, WEB, denying)
        await trio.sleep(30)
    assert "cannot delete outdated rules" in caplog.text
    await trio.sleep(3)
    assert (await after_reboot(context))["api"] == denying


async def test_a_configuration_over_the_size_limit_is_reported(autojump_clock, context, monkeypatch, caplog):
    monkeypatch.setattr(stored_config, "GROUP_BYTES_MAX", 500)
    await store(context)
    assert await after_reboot(context) == {}
    assert "exceed the size limit" in caplog.text


async def test_the_rule_index_shows_whether_an_earlier_release_has_changed_it(tmp_path):
    path = tmp_path / "rule-index"
    for content in (b"%020d\n" % 7, b"damaged"):
        path.write_bytes(content)
        index = RuleIndex(path)
        assert not index.is_continuous
        index.note(ReadMeta(7), 0)
        index.sync()
        assert RuleIndex(path).is_continuous
        assert int(path.read_bytes()) >= 7  # as that release reads it
