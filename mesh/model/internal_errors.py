"""The reports of unexpected exceptions that a process has survived. `agent.system.error_isolation` creates them."""

from contextlib import AbstractContextManager, suppress
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

INTERNAL_ERRORS_PATH: Final = "/v1/agent/internal-errors"
ERRORS_MAX: Final = 256  # in one report; a node has 110 pods by default
TEXT_CHARACTERS_MAX: Final = 512

Process = Literal["agent", "mesh-workloads", "cni", "controller"]
# The context in which a loop handles one item. A driver passes one that suppresses and reports an exception.
type Isolation = AbstractContextManager[object, bool]

_Text = Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX)]


class InternalError(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A recent unexpected error in one task."""

    process: Annotated[_Text, Meta(description="`agent`, `mesh-workloads`, `cni` or `controller`")]
    subject: Annotated[_Text, Meta(description="The workload or component, such as `pod shop/web`")]
    task: Annotated[_Text, Meta(description="The work that has failed")]
    error: Annotated[_Text, Meta(description="The exception's type and source line. Only the log has its message.")]
    count: Annotated[int, Meta(ge=1, description="The number of failed attempts")]
    age_seconds: Annotated[float, Meta(ge=0, description="The time since the latest one")]


class InternalErrors(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The recent unexpected errors of a host's processes."""

    errors: Annotated[tuple[InternalError, ...], Meta(description="The errors, oldest first", max_length=ERRORS_MAX)]


def no_isolation(_item: object) -> Isolation:
    """Return a context that lets every exception pass."""
    return suppress(*())  # unlike `nullcontext`, it has the type of a context that may suppress
