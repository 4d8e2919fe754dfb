"""The `nft` command, which reads and changes the nftables rules of the calling thread's network namespace."""

import os
import shutil
import subprocess

from mesh.errors import ConfigError

_SYSTEM_FOLDERS = "/usr/sbin:/sbin"  # not on every PATH, such as cron's
_NFT_TIMEOUT_S = 30.0  # nft blocks while another process changes the rules


def run_nft(*arguments: str, script: str = "") -> str:
    """Run `nft` with `script` as its input, and return its output. Raises ConfigError if it fails."""
    program = shutil.which("nft", path=f"{os.environ.get('PATH', '')}:{_SYSTEM_FOLDERS}")
    if program is None:
        raise ConfigError("`nft` was not found: install the package nftables")
    try:
        result = subprocess.run(
            [program, *arguments], input=script, capture_output=True, text=True, timeout=_NFT_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as error:
        raise ConfigError(f"the `nft` command timed out after {_NFT_TIMEOUT_S:.0f} s; nothing was changed") from error
    if result.returncode == 0:
        return result.stdout
    if "Operation not permitted" in result.stderr:
        raise ConfigError("only root can read or change nftables rules: run this with sudo")
    reason = next(iter(result.stderr.splitlines()), f"status {result.returncode}")
    raise ConfigError(f"nft failed, and nothing was changed: {reason}")
