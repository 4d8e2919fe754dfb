"""Which callers a routing resource applies to, checked with requests through sidecars."""

from collections import Counter

import pytest

from tests.support.sidecars.manifest_mesh import manifest_mesh

API = "api.default.svc.cluster.local"
HTTP = {"kind": "service-defaults", "name": "api", "protocol": "http"}
TO_V1 = {"kind": "service-splitter", "name": "api", "splits": [{"weight": 100, "service_subset": "v1"}]}
VERSIONS = {
    "kind": "service-resolver",
    "name": "api",
    "subsets": {version: {"filter": f"Service.Meta.version == {version}"} for version in ("v1", "v2")},
}


def resource(kind: str, namespace: str, **spec: object) -> dict[str, object]:
    metadata = {"name": "api", "namespace": namespace}
    return {"apiVersion": "networking.istio.io/v1", "kind": kind, "metadata": metadata, "spec": spec}


def route(subset: str, **rule: object) -> dict[str, object]:
    return {"route": [{"destination": {"host": API, "subset": subset}}], **rule}


@pytest.fixture
async def mesh():
    async with manifest_mesh() as running:
        for version in ("v1", "v2"):
            await running.add("api", version, version=version)
        await running.add("web", calls=("api",))
        await running.add("batch", calls=("api",), namespace="reports")
        yield running


async def reached(mesh, caller: str, path: str = "/") -> dict[str | int, int]:
    responses = [await mesh.request(path, caller=caller) for _ in range(4)]
    return Counter(one.app or one.status for one in responses)


async def test_a_destination_rule_of_another_namespace_applies_only_to_callers_there(mesh, autojump_clock):
    sticky = {"loadBalancer": {"consistentHash": {"useSourceIp": True}}}
    await mesh.apply(HTTP, resource("DestinationRule", "reports", host=API, trafficPolicy=sticky))
    assert len(await reached(mesh, "batch")) == 1
    assert await reached(mesh, "web") == {"v1": 2, "v2": 2}


async def test_a_private_virtual_service_leaves_other_callers_with_their_routes(mesh, autojump_clock):
    private = resource("VirtualService", "reports", hosts=[API], exportTo=["."], http=[route("v2")])
    for others in (resource("VirtualService", "default", hosts=[API], http=[route("v1")]), TO_V1):
        await mesh.apply(HTTP, VERSIONS, others, private)
        assert (await reached(mesh, "batch"), await reached(mesh, "web")) == ({"v2": 4}, {"v1": 4})


async def test_routes_for_named_callers_do_not_exist_for_other_callers(mesh, autojump_clock):
    match = [{"sourceLabels": {"app": "batch"}, "uri": {"prefix": "/new"}}]
    only_batch = resource("VirtualService", "default", hosts=[API], http=[route("v2", match=match)])
    await mesh.apply(only_batch)
    assert await reached(mesh, "web", "/new") == {"v1": 2, "v2": 2}
    await mesh.apply(HTTP, VERSIONS, TO_V1, only_batch)
    assert await reached(mesh, "web", "/new") == {"v1": 4}
    assert (await reached(mesh, "batch", "/new"), await reached(mesh, "batch", "/old")) == ({"v2": 4}, {404: 4})
