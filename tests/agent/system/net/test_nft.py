"""The limit on the output of `nft`."""

import pytest

from agent.system.net.nft import list_table


@pytest.mark.parametrize(("script", "listing"), [("echo $4", "mesh\n"), ("echo a; exit 1", ""), ("exec yes", "")])
def test_a_failed_or_endless_listing_is_empty(tmp_path, monkeypatch, script, listing):
    (tmp_path / "nft").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert list_table("mesh") == listing
