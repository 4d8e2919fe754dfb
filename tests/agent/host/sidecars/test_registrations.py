"""What is known of this host's services follows change after change."""

from msgspec.structs import replace

from agent.common.definitions import ServiceDefinition
from agent.host.services.local_state import LocalState
from agent.host.sidecars.registrations import Registrations
from agent.system.runtime import Runtime
from mesh.model.catalog import Service


async def test_only_changed_services_are_examined():
    state = LocalState("host", Runtime(seed=1))
    web, api = Service("web", "web", port=80), Service("api", "api")
    await state.add_service(ServiceDefinition(web))
    registrations = Registrations(state)
    assert registrations.look() == [(None, web)]
    await state.add_service(ServiceDefinition(api))
    assert registrations.look() == [(None, api)]
    renamed = replace(web, service_id="WEB", port=81)  # the same service, as IDs are compared
    await state.add_service(ServiceDefinition(renamed))
    assert registrations.look() == [(web, renamed)]
    assert registrations.by_id == {"WEB": renamed, "api": api}
    await state.remove_service("api")
    assert registrations.look() == [(api, None)]
    assert registrations.look() == []
    assert registrations.by_id == {"WEB": renamed}
