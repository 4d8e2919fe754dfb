"""Released base classes that are now part of their only subclass. Each creates an instance of that subclass."""

from functools import cache
from pkgutil import resolve_name
from typing import Any

from mesh.http.head import RequestHead
from mesh.proxy.http_exchange import Dispatcher, Exchange, Plan
from mesh.proxy.interfaces import Caller


class _MergedClass(type):
    """The metaclass of a class with the methods and instances of its `successor`, which is named as `module:name`."""

    successor: str

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, resolve_name(cls.successor))

    def __getattr__(cls, name: str) -> object:
        if name.startswith("__"):  # such as the `__text_signature__` of a compiled successor
            raise AttributeError(name)
        return getattr(resolve_name(cls.successor), name)


class RequestRecord(metaclass=_MergedClass):
    """`RequestRecord` and `FirstAttempt`, which had the same arguments."""

    successor = "mesh.proxy.http_exchange:Exchange"

    def __new__(
        cls,
        caller: Caller,
        dispatcher: Dispatcher,
        plan: Plan,
        request: RequestHead,
        forwarded: RequestHead,
        started_at: float,
        decision: str,
        context: object | None,
        request_hash: int | None,
    ) -> Any:  # noqa: ANN401
        return Exchange(
            caller, dispatcher, plan, request, started_at,
            forwarded=forwarded, decision=decision, context=context, request_hash=request_hash,
        )  # fmt: skip


class Ends(metaclass=_MergedClass):
    """The addresses and TLS details of a socket."""

    successor = "agent.dataplane.io.connection:Connection"

    def __new__(cls, sock: object) -> Any:  # noqa: ANN401
        return resolve_name(cls.successor)(_idle_reactor(), sock)


@cache
def _idle_reactor() -> object:
    return resolve_name("agent.dataplane.io.reactor:Reactor")(clock=lambda: 0.0)
