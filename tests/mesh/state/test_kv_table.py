"""Keys and values: compare-and-set, prefixes, and the indexes that readers of both wait for."""

from mesh.model.command import Applied, KvDelete, KvSet
from mesh.model.kv import KvEntry
from mesh.model.query import GetKv, ListKv, ListKvKeys
from mesh.state.queries import run
from mesh.state.watch import kv_key, kv_prefix_key


def test_kv_rewrite_with_the_same_value_keeps_the_modify_index(log):
    log.apply(KvSet("a", b"1", flags=7))
    log.apply(KvSet("a", b"1", flags=7))
    assert run(log.store, GetKv("a")).value == KvEntry("a", b"1", 7, create_index=1, modify_index=1)
    log.apply(KvSet("a", b"1", flags=8))
    assert log.index_of(GetKv("a")) == 3


def test_kv_compare_and_set_needs_the_current_index(log):
    assert log.apply(KvSet("a", b"1", cas_index=9)) == Applied(1, ok=False)
    assert log.apply(KvSet("a", b"1", cas_index=0)) == Applied(2)
    assert log.apply(KvSet("a", b"2", cas_index=0)) == Applied(3, ok=False)
    assert log.apply(KvSet("a", b"2", cas_index=2)) == Applied(4)
    assert log.apply(KvDelete("a", cas_index=2)) == Applied(5, ok=False)
    assert log.apply(KvDelete("a", cas_index=4)) == Applied(6)
    assert log.apply(KvDelete("a", cas_index=4)) == Applied(7)


def test_kv_keys_and_prefixes_match_exactly(log):
    for key in ("a", "A", "a/", "ab", "a/b/c", "a/b/d", "a/\U0010ffff"):
        log.apply(KvSet(key))
    assert [row.key for row in run(log.store, ListKv("a/")).value] == ["a/", "a/b/c", "a/b/d", "a/\U0010ffff"]
    assert run(log.store, ListKvKeys("a/", "/")).value == ("a/", "a/b/", "a/\U0010ffff")
    log.apply(KvDelete("a/", recurse=True))
    assert [row.key for row in run(log.store, ListKv("")).value] == ["A", "a", "ab"]


def test_kv_prefix_index_does_not_go_back_when_a_key_under_it_goes(log):
    for key in ("a/x", "a/b/y", "other"):
        log.apply(KvSet(key))
    assert log.index_of(ListKv("a/")) == 2
    log.apply(KvDelete("a/b/y"))
    assert log.index_of(ListKv("a/")) == 4
    assert log.index_of(ListKv("a/x")) == 1
    assert log.index_of(ListKv("other")) == 3
    assert log.index_of(GetKv("a/b/y")) == 4


def test_a_read_of_an_empty_prefix_wakes_on_any_write(log):
    for key in ("config/application/data", "config/shop/data"):
        log.apply(KvSet(key, b"1"))
    for query in (ListKv("config/shop,default/"), ListKvKeys("config/shop,default/")):
        reading = run(log.store, query)
        assert (reading.value, reading.index, reading.watch_keys) == ((), 2, (kv_prefix_key("config/shop"),))
    assert run(log.store, ListKv("config/shop/")).watch_keys == (kv_prefix_key("config/shop/"),)
    assert run(log.store, GetKv("config/shop,default/")).watch_keys == (kv_key("config/shop,default/"),)


def test_kv_rejects_an_empty_key(log):
    assert log.rejection(KvSet("")) == "Missing key name"
