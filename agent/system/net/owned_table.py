"""An nftables table that only this process can change, and that `nft flush ruleset` leaves alone."""

import ctypes
from typing import Final

from mesh.errors import ConfigError

_LIBRARY: Final = "libnftables.so.1"


class OwnedTable:
    """A table with the flag `owner`. It lasts as long as the netlink socket that wrote it, so `nft` is of no use."""

    def __init__(self, name: str) -> None:
        """Raises ConfigError if nftables is not installed."""
        try:
            self._library = ctypes.CDLL(_LIBRARY)
        except OSError as error:
            raise ConfigError(f"{_LIBRARY} was not found: install the package nftables") from error
        self._library.nft_ctx_new.restype = ctypes.c_void_p
        self._library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
        self._context = ctypes.c_void_p(self._library.nft_ctx_new(0))
        self._library.nft_ctx_buffer_error(self._context)
        self._name = name
        self._exists = False

    def replace(self, script: str) -> None:
        """Replace the table with the one that a script creates, or with none. This blocks. Raises ConfigError."""
        self.run((f"delete table inet {self._name}\n" if self._exists else "") + script)
        self._exists = bool(script)

    def run(self, commands: str) -> None:
        """Run commands in one transaction, which may also concern other tables. This blocks. Raises ConfigError."""
        if commands and self._library.nft_run_cmd_from_buffer(self._context, commands.encode()):
            reason = self._library.nft_ctx_get_error_buffer(self._context).decode(errors="replace").partition("\n")[0]
            raise ConfigError(f"nft failed ({reason}); units need Linux 5.13 and nftables 0.9.9, or later versions")
