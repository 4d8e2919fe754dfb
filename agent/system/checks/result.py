"""Check results and the truncation of their output."""

import msgspec

from mesh.model.check import CheckStatus


class CheckResult(msgspec.Struct, frozen=True):
    """The status and output of one run of a check."""

    status: CheckStatus
    output: str
