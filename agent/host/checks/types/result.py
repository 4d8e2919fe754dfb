"""Check results and the truncation of their output."""

import msgspec

from mesh.model.check import CheckStatus


class CheckResult(msgspec.Struct, frozen=True):
    """The status and output of one run of a check."""

    status: CheckStatus
    output: str


class Tail:
    """A buffer that keeps the last bytes of an output, where programs usually explain a failure."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._kept = b""
        self.total_bytes = 0

    def add(self, data: bytes) -> None:
        self.total_bytes += len(data)
        self._kept = (self._kept + data)[-self._bytes_max :]

    @property
    def text(self) -> str:
        return self._kept.decode("utf-8", "replace")

    @property
    def report(self) -> str:
        """The buffered output. If its start was dropped, it begins with Consul's notice "Captured N of M bytes"."""
        if self.total_bytes <= self._bytes_max:
            return self.text
        return f"Captured {self._bytes_max} of {self.total_bytes} bytes\n...\n{self.text}"
