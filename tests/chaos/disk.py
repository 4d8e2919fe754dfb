"""A host's disk, which loses unsynced writes in a power cut: ext4 on a loop device, with its image in memory."""

import fcntl
import os
import struct
import subprocess
from pathlib import Path

_SIZE_MIB = 336  # scheduled backups leave half of it free
_FORMAT = ("mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-N", "4096", "-J", "size=4")
# The journal is not committed by a timer, and a rename does not flush the file. Programs may rely on neither.
_OPTIONS = "loop,commit=3600,noauto_da_alloc"
_EXT4_IOC_SHUTDOWN, _WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)
_LOOP_MAJOR = 7


class Disk:
    """A file system that is mounted at `path`."""

    def __init__(self, path: Path) -> None:
        self._path, self._image = path, path.with_suffix(".img")
        with self._image.open("xb") as image:
            image.truncate(_SIZE_MIB << 20)
        subprocess.run([*_FORMAT, self._image], check=True)
        self._mount()
        (path / "lost+found").rmdir()
        path.chmod(0o700)
        self.flush()

    def _mount(self) -> None:
        self._path.mkdir()
        subprocess.run(["mount", "-t", "ext4", "-o", _OPTIONS, self._image, self._path], check=True)

    def flush(self) -> None:
        subprocess.run(["sync", "--file-system", self._path], check=True)

    def cut_power(self) -> None:
        """Drop all that has not reached the device, and mount the rest, as after a reboot."""
        descriptor = os.open(self._path, os.O_RDONLY)
        try:
            assert os.major(os.fstat(descriptor).st_dev) == _LOOP_MAJOR, f"{self._path} is not on a loop device"
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, _WITHOUT_FLUSH)
        finally:
            os.close(descriptor)
        # The kernel may release the former device late, so the new mount gets a copy of the image.
        copy = self._image.with_suffix(".copy")
        subprocess.run(["cp", "--sparse=always", self._image, copy], check=True)
        copy.replace(self._image)
        subprocess.run(["umount", "--lazy", self._path], check=True)
        self._path.rmdir()  # unmounts it in the other hosts' mount namespaces too
        self._mount()
