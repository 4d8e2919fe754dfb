"""Execution of reads that need several queries, written as generators that yield queries and receive their results."""

from collections.abc import Awaitable, Callable
from typing import cast

from agent.cluster.state.backend import Backend
from mesh.errors import MeshError
from mesh.model.prepared_query import PreparedQuery
from mesh.model.query import IndexedResult, ReadMeta, ReadOptions, ReadQuery
from mesh.model.steps import DatacentersQuery, RemoteQuery, Steps


async def read_anywhere(backend: Backend, asked: ReadQuery[object], options: ReadOptions) -> IndexedResult[object]:
    """Run a query on `backend`. The query may also address another datacenter or ask for the list of datacenters."""
    match asked:
        case RemoteQuery(datacenter, query):
            return await read_anywhere(backend.in_datacenter(datacenter), query, options)
        case DatacentersQuery():
            return IndexedResult(await backend.datacenters(), ReadMeta(1))
    return await backend.read(asked, options)


def with_captured(backend: Backend, answer: object) -> Backend:
    """Return the backend to use for the remaining queries of a multi-query read, given the latest result `answer`.

    If `answer` is a prepared query with its own ACL token, the returned backend reads with that token. Otherwise
    `backend` is returned unchanged.
    """
    return backend.for_prepared(answer.query_id) if isinstance(answer, PreparedQuery) and answer.token else backend


async def run_steps[ResultT](steps: Steps[ResultT], read: Callable[[ReadQuery[object]], Awaitable[object]]) -> ResultT:
    """Run the generator `steps`, which yields queries, and return its return value.

    Each query is executed with the function `read`. The result is sent into the generator, and a MeshError is raised
    inside the generator.
    """
    try:
        query = next(steps)
        while True:
            try:
                result = await read(query)
            except MeshError as error:
                query = steps.throw(error)
            else:
                query = steps.send(result)
    except StopIteration as done:
        return cast(ResultT, done.value)
    finally:
        steps.close()
