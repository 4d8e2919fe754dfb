"""Tests that run at once do not take each other's ports."""

import json
import subprocess
import sys
from pathlib import Path

from tests.support.host.loopback import free_ports


def test_a_port_is_allocated_only_once_even_before_it_is_bound():
    ours = free_ports(70) + free_ports(1)
    program = "from loopback import free_ports; print(free_ports(70))"
    theirs = json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parent, timeout=60))
    assert len({*ours, *theirs}) == 141
