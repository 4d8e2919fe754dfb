"""Replies that complete through a callback. They have their own module because compiled classes cannot be awaited."""

from abc import abstractmethod
from collections.abc import Awaitable, Callable

from agent.common.http.messages import ApiRequest, ApiResponse, Reply


class Promise(Awaitable[ApiResponse]):
    """A handler's pending reply that can report its completion through a callback, so that no task has to wait."""

    @abstractmethod
    def begin(self, tell: Callable[[], None]) -> bool:
        """Start the work without blocking. Return True if the callback `tell` will be called when the work is done.

        If the result is False, the caller must await the promise instead.
        """

    @abstractmethod
    def keep(self, request: ApiRequest) -> Reply:
        """Return the reply to `request`, or raise the error that the work failed with, as a handler would.

        Call this only after the completion callback that was passed to `begin` has been called.
        """
