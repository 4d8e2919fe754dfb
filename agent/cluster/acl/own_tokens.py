"""The ACL tokens that the agent itself uses: for its internal operations, and for callers that send no token."""

import json
import logging
from pathlib import Path
from typing import Literal, get_args

from agent.cluster.acl.resolver import Resolver, ResolverWrapper
from agent.common.config.acl import AclTokens
from agent.system.files import replace_file
from agent.system.tasks.subscribers import Subscribers
from mesh.acl.authorizer import AclAuthorizer
from mesh.errors import ConfigError
from mesh.model.security.acl import Rule

_LOG = logging.getLogger("mesh.acl")

TokenKind = Literal["default", "agent", "agent_recovery", "replication", "dns", "config_file_service_registration"]
TOKEN_KINDS: tuple[TokenKind, ...] = get_args(TokenKind)
RECOVERY_ACCESSOR = "agent-recovery"  # no stored token has it, because their accessor IDs are UUIDs


class OwnTokens:
    """The secrets of the agent's own ACL tokens, with one attribute per kind (`default`, `agent`, `dns` and so on).

    An attribute is "" if that token is not set. Tokens can be replaced at runtime, so read the attribute on each use.
    """

    def __init__(self, configured: AclTokens, *, data_dir: str, is_kept: bool) -> None:
        """Load the agent's ACL tokens. Raises ConfigError if the token file in `data_dir` cannot be read.

        If `is_kept` is true (acl.enable_token_persistence), tokens that are set at runtime are saved in that file and
        override the tokens in the configuration.
        """
        self.default = ""
        self.agent = ""
        self.agent_recovery = ""
        self.replication = ""
        self.dns = ""
        self.config_file_service_registration = ""
        self.changes: Subscribers[[]] = Subscribers()
        """Notified when a token is replaced."""
        self._path = Path(data_dir) / "acl-tokens.json" if data_dir and is_kept else None
        self._kept = self._load()
        self._configured = configured
        for kind in TOKEN_KINDS:
            setattr(self, kind, self._kept.get(kind, getattr(configured, kind)))
            if kind in self._kept and getattr(configured, kind) not in ("", self._kept[kind]):
                _LOG.warning(
                    "acl.tokens.%s differs from the token stored in %s; using the stored token", kind, self._path
                )

    def __repr__(self) -> str:
        return "OwnTokens(...)"

    @property
    def of_agent(self) -> str:
        """The ACL token for the agent's internal operations: the `agent` token, or else the `default` token."""
        return self.agent or self.default

    @property
    def for_dns(self) -> str:
        """The ACL token that authorizes DNS queries: the `dns` token, or else the `default` token."""
        return self.dns or self.default

    def set(self, kind: TokenKind, secret: str) -> None:
        """Replace the agent's ACL token of the given kind, and save it to disk if token persistence is enabled.

        Raises OSError if the token file cannot be written.
        """
        setattr(self, kind, secret)
        self.changes.tell()
        if self._path is not None:
            self._kept[kind] = secret
            replace_file(self._path, json.dumps(self._kept).encode())

    def reload(self, configured: AclTokens) -> None:
        """Switch to the ACL tokens that changed in the reloaded configuration.

        A token that was set at runtime and saved to disk takes precedence, and is left unchanged.
        """
        for kind in TOKEN_KINDS:
            secret = getattr(configured, kind)
            if secret != getattr(self._configured, kind) and kind not in self._kept:
                setattr(self, kind, secret)
                self.changes.tell()
        self._configured = configured

    def _load(self) -> dict[TokenKind, str]:
        if self._path is None:
            return {}
        try:
            kept = json.loads(self._path.read_bytes())
            return {kind: str(kept[kind]) for kind in TOKEN_KINDS if kept.get(kind)}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, AttributeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "invalid file format"
            raise ConfigError(
                f"{self._path}: cannot read the agent's tokens: {reason}; remove the file to use the configured tokens"
            ) from None


class WithRecovery(ResolverWrapper):
    """An ACL token resolver that accepts the `agent_recovery` token locally, even while no server is reachable.

    All other tokens are passed to the wrapped resolver.
    """

    def __init__(self, resolver: Resolver, tokens: OwnTokens, node: str) -> None:
        super().__init__(resolver)
        self._tokens = tokens
        self._recovery = AclAuthorizer(
            (Rule("agent", node, is_prefix=False, level="write"), Rule("node", "", is_prefix=True, level="read")),
            accessor=RECOVERY_ACCESSOR,
        )

    def known(self, secret: str) -> AclAuthorizer | None:
        """Return the token's permissions if they are known without asking a server, or else None.

        The agent recovery token is always known.
        """
        if secret and secret == self._tokens.agent_recovery and self._resolver.mode != "off":
            return self._recovery
        return self._resolver.known(secret)

    async def authorizer(self, secret: str) -> AclAuthorizer:
        """Return the token's permissions, querying a server if necessary. The agent recovery token needs no server."""
        found = self.known(secret)
        return await self._resolver.authorizer(secret) if found is None else found
