"""The leader's warning about the server port."""

from agent.common.config.values import RpcTls
from tests.support.agents.clusters import until, world


async def test_a_server_with_verify_incoming_does_not_report_mtls_as_optional(caplog):
    async with world(expect=1) as agents:
        server = (await agents.start_server("s1", tls_internal_rpc=RpcTls(verify_incoming=True))).cluster
        await until(lambda: server.port.shown.is_certified)
    assert "mTLS is not required" not in caplog.text
