"""Workers get their control sockets while the data directory's disk is full."""

import os
import subprocess
import sys

import pytest

from tests.support.host.needs import needs

PROGRAM = """
import sys
from pathlib import Path
from agent.host.workers.process import WorkerDirectory, stored_groups

data_dir = Path(sys.argv[1])
for group in ("", "edge"):
    path = WorkerDirectory(data_dir, group).next_socket()
    path.touch()
    assert WorkerDirectory(data_dir, group).sockets() == (path,)
assert stored_groups(data_dir) == ["edge"]
WorkerDirectory(data_dir, "edge").discard()
assert stored_groups(data_dir) == []
"""


@pytest.mark.slow
@needs("unshare", "mount", as_root=True)
def test_sockets_move_to_the_runtime_directory_where_the_next_agent_finds_them(tmp_path):
    (data_dir := tmp_path / "data").mkdir()
    script = 'mount -t tmpfs -o nr_inodes=1 disk "$0" && exec "$@" "$0"'
    environment = os.environ | {"RUNTIME_DIRECTORY": str(tmp_path / "mesh-workers")}
    command = ["unshare", "--mount", "sh", "-c", script, data_dir, sys.executable, "-c", PROGRAM]
    subprocess.run(command, env=environment, check=True)
    assert (tmp_path / "mesh-workers/1.sock").exists()
