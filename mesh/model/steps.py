"""Computations that need several reads, written as generators that yield queries and receive their results.

The code that runs such a generator may execute the queries locally, over RPC or, in tests, on plain tables. If a query
raises an exception, the exception is thrown into the generator.
"""

from collections.abc import Generator
from typing import TypeAlias, TypeVar, cast

from mesh.errors import MeshError
from mesh.model.query import Asks, QueryResultT, QueryResultT_co

ResultT = TypeVar("ResultT")
Steps: TypeAlias = Generator[Asks[object], object, ResultT]


class AskOthers(Asks[QueryResultT_co], frozen=True):
    """The base class of queries that need more than the local state, such as a remote datacenter or a recursor."""


class AskDatacenters(AskOthers[tuple[str, ...]], frozen=True):
    """A query for all known datacenters: the local one first, then the others by distance."""


class AskElsewhere(AskOthers[object], frozen=True):
    """A query to run in a remote datacenter. It can raise UnknownDatacenter or DatacenterAway."""

    datacenter: str
    query: Asks[object]


def ask(query: Asks[QueryResultT]) -> Steps[QueryResultT]:
    """Yield one query and return its typed result: `rows = yield from ask(ListNodes())`."""
    return cast(QueryResultT, (yield cast(Asks[object], query)))


def elsewhere(datacenter: str, steps: Steps[ResultT]) -> Steps[ResultT]:
    """Wrap the query generator `steps` so that its queries run in the remote `datacenter`.

    A query that is already addressed to a datacenter is passed on unchanged.
    """
    try:
        asked = next(steps)
        while True:
            try:
                result = yield asked if isinstance(asked, AskElsewhere) else AskElsewhere(datacenter, asked)
            except MeshError as error:
                asked = steps.throw(error)
            else:
                asked = steps.send(result)
    except StopIteration as done:
        return cast(ResultT, done.value)
