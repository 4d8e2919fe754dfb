"""Decisions of several reads, carried out on the states of several datacenters in memory."""

from collections.abc import Callable, Mapping

from mesh.errors import DatacenterAway, MeshError, UnknownDatacenter
from mesh.model.query import ReadQuery
from mesh.model.steps import DatacentersQuery, NonLocalQuery, RemoteQuery, Steps
from mesh.state import queries
from mesh.state.store import Store


def outcome[ResultT](
    steps: Steps[ResultT],
    stores: Mapping[str, Store | None],
    *,
    otherwise: Callable[[ReadQuery[object]], object] | None = None,
) -> ResultT:
    """What the steps come to in the first datacenter; the others follow by distance, None for one that is away.

    `otherwise` answers what no state does.
    """

    def answer(asked: ReadQuery[object], datacenter: str) -> object:
        if isinstance(asked, RemoteQuery):
            return answer(asked.query, asked.datacenter)
        if datacenter not in stores:
            raise UnknownDatacenter("No path to datacenter")
        store = stores[datacenter]
        if store is None:
            raise DatacenterAway("Remote DC has no server currently reachable")
        if isinstance(asked, DatacentersQuery):
            return datacenter, *(name for name in stores if name != datacenter)
        if isinstance(asked, NonLocalQuery):
            assert otherwise is not None
            return otherwise(asked)
        return queries.run(store, asked).value

    here = next(iter(stores))
    try:
        asked = next(steps)
        while True:
            try:
                value = answer(asked, here)
            except MeshError as error:
                asked = steps.throw(error)
            else:
                asked = steps.send(value)
    except StopIteration as done:
        return done.value
