"""A route to one namespace does not reach an instance whose certificate states another."""

from msgspec.structs import replace

from mesh.model.command import Register
from mesh.model.query import ListServiceHealth, ReadOptions
from tests.support.sidecars.manifest_mesh import manifest_mesh

HOST = "api.prod.svc.cluster.local"
TO_PROD = {
    "apiVersion": "networking.istio.io/v1",
    "kind": "VirtualService",
    "metadata": {"name": "api", "namespace": "prod"},
    "spec": {"hosts": [HOST], "http": [{"route": [{"destination": {"host": HOST}}]}]},
}


async def test_a_catalog_row_cannot_move_a_sidecar_into_another_namespace(autojump_clock):
    async with manifest_mesh() as mesh:
        for namespace in ("prod", "dev", "test"):
            await mesh.add("api", namespace, namespace=namespace)
        await mesh.add("web", calls=("api",), namespace="prod")
        rows = (await mesh.backend.read(ListServiceHealth("api", connect=True), ReadOptions())).value
        dev = next(row for row in rows if row.service.meta["namespace"] == "dev")
        await mesh.backend.apply(Register(dev.node, replace(dev.service, meta={"namespace": "prod"})))
        await mesh.apply(TO_PROD)
        reached = {(await mesh.request("/", caller="web")).app for _ in range(6)}
        assert ("prod" in reached, "dev" in reached) == (True, False)
