"""Computations that need several reads, written as generators that yield queries and receive their results.

The code that runs such a generator may execute the queries locally, over RPC or, in tests, on plain tables. If a query
raises an exception, the exception is thrown into the generator.
"""

from collections.abc import Generator
from typing import cast

from mesh.errors import MeshError
from mesh.model.query import ReadQuery

type Steps[ResultT] = Generator[ReadQuery[object], object, ResultT]


class NonLocalQuery[QueryResultT_co](ReadQuery[QueryResultT_co], frozen=True):
    """The base class of queries that need more than the local state, such as a remote datacenter or a recursor."""


class DatacentersQuery(NonLocalQuery[tuple[str, ...]], frozen=True):
    """A query for all known datacenters: the local one first, then the others by distance."""


class RemoteQuery(NonLocalQuery[object], frozen=True):
    """A query to run in a remote datacenter. It can raise UnknownDatacenter or DatacenterAway."""

    datacenter: str
    query: ReadQuery[object]


def yield_query[QueryResultT](query: ReadQuery[QueryResultT]) -> Steps[QueryResultT]:
    """Yield one query and return its typed result: `rows = yield from ask(ListNodes())`."""
    return cast(QueryResultT, (yield cast(ReadQuery[object], query)))


def in_datacenter[ResultT](datacenter: str, steps: Steps[ResultT]) -> Steps[ResultT]:
    """Wrap the query generator `steps` so that its queries run in the remote `datacenter`.

    A query that is already addressed to a datacenter is passed on unchanged.
    """
    try:
        query = next(steps)
        while True:
            try:
                result = yield query if isinstance(query, RemoteQuery) else RemoteQuery(datacenter, query)
            except MeshError as error:
                query = steps.throw(error)
            else:
                query = steps.send(result)
    except StopIteration as done:
        return cast(ResultT, done.value)
