"""As in Envoy, a route can match the x-request-id that the proxy generates."""

from tests.support.sidecars.manifest_mesh import manifest_mesh

BY_ID = {"PathPrefix": "/", "Header": [{"Name": "X-Request-ID", "Regex": "[0-7].*"}]}
ROUTE = {"Match": {"HTTP": BY_ID}, "Destination": {"PrefixRewrite": "/low"}}


async def test_a_route_matches_the_id_that_the_application_receives(autojump_clock):
    async with manifest_mesh() as mesh:
        await mesh.add("api", "api-1")
        await mesh.add("web", calls=("api",))
        await mesh.apply({"Kind": "service-router", "Name": "api", "Routes": [ROUTE]})
        paths = set()
        for headers in (*[{}] * 40, {"x-request-id": "0"}, {"x-request-id": "f"}):
            (request,) = (await mesh.request(headers=headers)).received
            request_id = request.headers["x-request-id"]
            assert request.path == ("/low" if request_id < "8" else "/")
            assert request_id == headers["x-request-id"] if headers else len(request_id) == 36
            paths.add((request.path, bool(headers)))
        assert len(paths) == 4
