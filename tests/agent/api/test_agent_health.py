"""/v1/agent/check, /health and /maintenance over the wire: heartbeats, and what load balancers read of them."""

import pytest

from tests.agent.api.own_agent import WEB, Agent


async def test_heartbeats_set_status_and_output_and_load_balancers_read_codes(agent: Agent) -> None:
    await agent.put("/v1/agent/service/register", WEB)
    seen = []
    for path, body in (
        ("check/pass/service:web-1?note=fine", None),
        ("check/warn/service:web-1", None),
        ("check/fail/service%3Aweb-1?note=down", None),
        ("check/update/service:web-1", {"Status": "passing", "Output": "told"}),
    ):
        assert (await agent.put(f"/v1/agent/{path}", body)).status_code == 200
        check = (await agent.get("/v1/agent/checks")).json()["service:web-1"]
        by_id = await agent.get("/v1/agent/health/service/id/web-1")
        text = await agent.get("/v1/agent/health/service/name/web", format="text")
        assert by_id.status_code == text.status_code
        assert by_id.json()["AggregatedStatus"] == text.text
        seen.append((check["Status"], check["Output"], text.status_code))
    assert seen == [("passing", "fine", 200), ("warning", "", 429), ("critical", "down", 503), ("passing", "told", 200)]


async def test_the_replace_checks_parameter_takes_true_or_no_value(agent: Agent) -> None:
    path, checks = "/v1/agent/service/register", [{"CheckID": "a", "TTL": "1m"}, {"CheckID": "b", "TTL": "1m"}]
    for given, left in (("=1", "ab"), ("=false", "ab"), ("=true", "a"), ("", "a")):
        await agent.put(path, {"Name": "web", "Checks": checks})
        await agent.put(f"{path}?replace-existing-checks{given}", {"Name": "web", "Checks": checks[:1]})
        assert "".join(sorted((await agent.get("/v1/agent/checks")).json())) == left


async def test_a_heartbeat_for_a_check_without_a_ttl_fails(agent: Agent) -> None:
    await agent.put("/v1/agent/check/register", {"Name": "tcp", "TCP": "127.0.0.1:1", "Interval": "60s"})
    response = await agent.put("/v1/agent/check/pass/tcp")
    assert (response.status_code, response.text) == (500, 'CheckID "tcp" does not have associated TTL')


async def test_health_by_name_is_the_worst_instance_and_counts_node_checks(agent: Agent) -> None:
    for number in (1, 2):
        body = {"Name": "web", "ID": f"web-{number}", "Check": {"TTL": "30s", "Status": "passing"}}
        await agent.put("/v1/agent/service/register", body)
    assert (await agent.get("/v1/agent/health/service/name/web")).status_code == 200
    await agent.put("/v1/agent/check/fail/service:web-2")
    response = await agent.get("/v1/agent/health/service/name/web")
    assert response.status_code == 503
    assert [one["AggregatedStatus"] for one in response.json()] == ["passing", "critical"]
    await agent.put("/v1/agent/check/register", {"Name": "disk", "TTL": "30s", "Status": "warning"})
    assert (await agent.get("/v1/agent/health/service/id/web-1")).status_code == 429
    plain = {"Accept": "text/plain"}
    text = await agent.http.get("/v1/agent/health/service/id/web-1?format=json", headers=plain)
    assert (text.text, text.headers["x-consul-reason"]) == ("warning", "warning")


async def test_health_of_an_unknown_service_is_404(agent: Agent) -> None:
    by_id = await agent.get("/v1/agent/health/service/id/x")
    assert (by_id.status_code, by_id.json()["AggregatedStatus"]) == (404, "critical")
    by_name = await agent.get("/v1/agent/health/service/name/x")
    assert (by_name.status_code, by_name.json()) == (404, [])
    text = await agent.get("/v1/agent/health/service/name/x", format="text")
    assert (text.status_code, text.text) == (404, "ServiceName x Not Found")


async def test_maintenance_is_a_critical_check_until_it_ends(agent: Agent) -> None:
    await agent.put("/v1/agent/service/register", WEB | {"Check": None})
    for path, check_id, name in (
        ("/v1/agent/maintenance", "_node_maintenance", "Node Maintenance Mode"),
        ("/v1/agent/service/maintenance/web-1", "_service_maintenance:web-1", "Service Maintenance Mode"),
    ):
        for _ in range(2):
            assert (await agent.put(f"{path}?enable=true&reason=new+disk")).content == b""
        check = (await agent.get("/v1/agent/checks")).json()[check_id]
        assert (check["Name"], check["Status"], check["Notes"]) == (name, "critical", "new disk")
        health = await agent.get("/v1/agent/health/service/id/web-1", format="text")
        assert (health.status_code, health.text) == (503, "maintenance")
        assert not agent.left
        assert (await agent.put(f"{path}?enable=true&drain")).status_code == 200
        assert agent.left.pop() == ("callers of " if check_id == "_node_maintenance" else "callers of web")
        for _ in range(2):
            assert (await agent.put(f"{path}?enable=false")).status_code == 200
        assert (await agent.get("/v1/agent/checks")).json() == {}


@pytest.mark.parametrize(
    ("path", "status", "beginning"),
    [
        ("/v1/agent/maintenance", 400, "Missing value for enable"),
        ("/v1/agent/maintenance?enable=", 400, 'Invalid value for enable: ""'),
        ("/v1/agent/maintenance?enable=perhaps", 400, 'Invalid value for enable: "perhaps"'),
        ("/v1/agent/maintenance?enable=true&drain=perhaps", 400, "Invalid value for ?drain"),
        ("/v1/agent/service/maintenance/?enable=true", 400, "Missing service ID"),
        ("/v1/agent/service/maintenance/nope?enable=true", 404, 'Unknown service ID "nope". Ensure that'),
    ],
)
async def test_an_invalid_maintenance_request_names_what_is_missing(
    agent: Agent, path: str, status: int, beginning: str
) -> None:
    response = await agent.put(path)
    assert response.status_code == status
    assert response.text.startswith(beginning)


async def test_only_a_pods_own_program_can_give_its_check_a_cause(agent: Agent) -> None:
    check = {"CheckID": "kubernetes:pod", "TTL": "1h"}
    await agent.put("/v1/agent/service/register", WEB)
    await agent.put(
        "/v1/agent/service/register", {"Name": "pod", "Meta": {"external-source": "kubernetes"}, "Check": check}
    )
    await agent.put("/v1/agent/check/update/kubernetes:pod", {"Status": "critical", "Output": "The pod is terminating"})
    assert agent.state.check("kubernetes:pod").cause == ""
    assert (await agent.put("/v1/internal/pod-readiness/pod", {"Cause": "terminating"})).status_code == 200
    assert agent.state.check("kubernetes:pod").cause == "terminating"
    assert (await agent.put("/v1/internal/pod-readiness/pod", {"Cause": "stopping"})).status_code == 400
    assert (await agent.put("/v1/internal/pod-readiness/web-1", {"Cause": "terminating"})).status_code == 404
