"""Requests to a real agent with the tokens of services."""

import httpx

from tests.support.agents.processes import wait_until

MANAGEMENT = "5f0c6a52-8a4e-4b0c-9d57-1c2e3f4a5b6c"
LOOKUP = "/v1/health/service/db"


def call(agent, path, token=MANAGEMENT, method="GET", body=None):
    return httpx.request(method, agent.url + path, json=body, headers={"X-Consul-Token": token}, trust_env=False)


def wait_for_acls(agent):
    def is_ready():
        try:
            return call(agent, "/v1/acl/token/self").is_success
        except httpx.TransportError:
            return False

    wait_until(is_ready, why=agent.log.read_text)


def token_of(server, service):
    return call(server, "/v1/acl/token", method="PUT", body={"ServiceIdentities": [{"ServiceName": service}]}).json()


def denied(agent):
    return [(row["Service"], row["Severity"]) for row in call(agent, "/v1/mesh/traffic").json()["DeniedRequests"]]
