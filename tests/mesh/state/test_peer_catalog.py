"""Catalog queries about a peer: their ACLs, their wire format and their cost."""

import pytest

from mesh.acl import sliced_results
from mesh.model import query as q
from mesh.model.slices import STEP_ROWS, run_to_end
from mesh.peering.messages import Instance
from mesh.state import queries
from mesh.wire import Codec
from tests.support.state.acl_states import authorizer_with, read, store_with
from tests.support.state.imports import PEERS, imports

QUERIES = (
    q.ListNodes(), q.ListServices(), q.ListServiceNodes("web"), q.GetNodeServices("e1"), q.ListNodeChecks("e1"),
    q.ListServiceChecks("web"), q.ListChecksInState("any"), q.ListServiceHealth("web"), q.ListNodeHealth(),
)  # fmt: skip


@pytest.mark.parametrize("query", QUERIES)
def test_a_peer_is_visible_to_services_and_to_readers_of_the_whole_catalog(query):
    store, asked = store_with(*PEERS), q.of_peer("east", query)
    whole, codec = queries.run(store, asked).value, q.result_codec(asked)
    assert whole
    assert codec.decode(codec.encode(whole)) == whole
    assert Codec(q.Query).decode(Codec(q.Query).encode(asked)) == asked
    for allowed in (authorizer_with("service:write:other"), authorizer_with("service:read:*", "node:read:*")):
        assert read(store, allowed, asked) == whole
    for denied in (
        authorizer_with("service:read:web", "node:read:*"),
        authorizer_with("service:read:*", "node:read:e1"),
    ):
        assert read(store, denied, asked) == queries.run(store, q.of_peer("unknown", query)).value


def test_the_filtered_flag_does_not_reveal_a_hidden_instances_tags():
    asked = q.of_peer("east", q.ListServiceHealth("web", tags=("absent",)))
    assert run_to_end(sliced_results.filter_result(store_with(*PEERS), authorizer_with(), asked, ())) == ((), True)


def test_a_large_service_neither_wakes_nor_slows_the_readers_of_another():
    store, changed = store_with(*PEERS), set()
    web, nodes = q.of_peer("east", q.ListServiceHealth("web")), q.of_peer("east", q.ListNodes())
    before = queries.position(store, web)
    many = (Instance(f"n{number:04}", "big", "application") for number in range(STEP_ROWS + 1))
    store.apply(1000, imports("east", "big", *many), changed)
    assert queries.position(store, web) == before
    assert changed.isdisjoint(before.watch_keys)
    assert not changed.isdisjoint(queries.position(store, nodes).watch_keys)
    assert (queries.is_large(store, web), queries.is_large(store, nodes)) == (False, True)
    assert len(queries.run(store, nodes).value) == STEP_ROWS + 3
