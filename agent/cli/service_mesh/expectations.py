"""The check of expectations before `mesh apply` and in `mesh diff`."""

from collections.abc import Mapping, Sequence

from agent.cli.common.client import Api, Json, print_warnings
from agent.cli.common.known_services import warn_unknown
from agent.cli.common.output import printable
from agent.cli.service_mesh.applied_services import Definition, parse_definition, pruned_services
from mesh.authz.expectations import Expectation
from mesh.errors import format_count
from mesh.names import fold


def require_expectations(
    api: Api, expected: Mapping[Expectation, str], manifests: bytes, services: Sequence[Definition], pruned_folder: str
) -> None:
    """Exit if an expectation would be broken after applying manifests and services. `expected` has their files."""
    if not expected:
        return
    files = {one.text: file for one, file in expected.items()}
    body: dict[str, Json] = {"Expect": [*files], "Manifests": manifests.decode()}
    params = {"folder": pruned_folder, "prune": ""} if pruned_folder else {}
    pruned = pruned_services(api, services, pruned_folder)
    changes: dict[str, Json] = {"Register": [*services], "Deregister": [*pruned]} if services or pruned else {}
    response = api.call("POST", "/v1/connect/expectations", params, body=body | changes)
    print_warnings(response)
    names = {name for sentence in expected for name in (*sentence.sources, sentence.destination) if ":" not in name}
    defined = {fold(parse_definition(definition).service.service) for definition in services}
    warn_unknown(api, sorted(names - defined), after=(response,))
    if broken := response.json():
        lines = (
            f'  {files[one["Expectation"]]}: "{one["Expectation"]}": {"; ".join(one["Reasons"])}' for one in broken
        )
        summary = f"the change is rejected, because {format_count(len(broken), 'expectation')} would be broken:"
        api.fail("\n".join((summary, *map(printable, lines))))
