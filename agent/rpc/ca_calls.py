"""The RPC calls that put the service CA under an external CA, and that retire its old roots."""

from typing import ClassVar

from agent.rpc.call import LeaderCall


class SigningRequestCall(LeaderCall[str], frozen=True, tag="ca_request"):
    """A request for a new CA key and its CSR. With `replaces`, it may discard the key of a pending request."""

    repeatable: ClassVar[bool] = False

    subject: str = ""
    replaces: bool = False


class ImportIntermediateCall(LeaderCall[dict[str, str]], frozen=True, tag="ca_import"):
    """A request to sign under the certificate chain for the pending key, once all proxies trust that key.

    The result has the reason for each node that is not ready, and is empty once the change is made.
    """

    chain_pem: str
    force: bool = False


class RetireRootsCall(LeaderCall[dict[str, str]], frozen=True, tag="ca_retire"):
    """A request to stop trusting the old roots, once no proxy needs them.

    The result has the reason for each node that needs or still trusts them.
    """

    force: bool = False
