"""Detection of a full disk."""

import errno
import os
import tempfile
from pathlib import Path
from typing import Final

DISK_FULL_ERRORS: Final = (errno.ENOSPC, errno.EDQUOT)


def is_disk_full(folder: Path, size_bytes: int) -> bool:
    """Return whether `folder` has no room for a new file of this size. Other errors do not count. This blocks.

    It allocates such a file, because the free space that the kernel reports ignores quotas and inodes.
    """
    try:
        with tempfile.TemporaryFile(dir=folder) as probe:
            os.posix_fallocate(probe.fileno(), 0, size_bytes)
    except OSError as error:
        return error.errno in DISK_FULL_ERRORS
    return False
