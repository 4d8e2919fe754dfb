"""The CPU time and the memory of groups of processes. Needs root."""

import mmap
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

_PRESENT, _FRAME = 1 << 63, (1 << 55) - 1  # in an entry of /proc/PID/pagemap


def used_s(group: Path) -> float:
    """Return the CPU time of a cgroup, including its finished processes and its removed children."""
    if (version_1 := group / "cpuacct.usage").exists():
        return int(version_1.read_text()) / 1e9
    return int((group / "cpu.stat").read_text().split()[1]) / 1e6


def memory_mib(groups: Sequence[Path]) -> float:
    """Return the memory of the processes in some cgroups, which may end meanwhile."""
    pids: list[int] = []
    for group in groups:
        with suppress(OSError):
            pids += (int(pid) for path in group.rglob("cgroup.procs") for pid in path.read_text().split())
    return pss_mib(pids)


def pss_mib(pids: Iterable[int]) -> float:
    """Return the sum of the processes' PSS, as it would be if no other process mapped any of their pages.

    The kernel's figure is lower while another Mesh runs on the machine, so this counts distinct physical pages.
    """
    return len({frame for pid in pids for frame in _page_frames(pid)}) * mmap.PAGESIZE / 2**20


def _page_frames(pid: int) -> Iterator[int]:
    with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/pagemap", "rb", buffering=0) as pagemap:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            first, last = (int(address, 16) // mmap.PAGESIZE for address in line.split()[0].split("-"))
            pagemap.seek(first * 8)
            entries = memoryview(pagemap.read((last - first) * 8)).cast("Q")
            frames = [entry & _FRAME for entry in entries if entry & _PRESENT]
            assert not frames or any(frames), "the kernel shows page frames only with CAP_SYS_ADMIN"
            yield from frames
