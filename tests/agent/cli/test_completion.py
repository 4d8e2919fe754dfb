from pathlib import Path

import pytest

from agent.cli.completion import install, print_candidates, uninstall
from agent.cli.main import cli


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("mesh mem", ["members"]),
        ("mesh kv ", ["delete", "export", "get", "import", "put"]),
        ("mesh kv get -for", ["-format"]),
        ("mesh members -detailed -format ", ["pretty", "json"]),
        ("mesh members -no-such-flag -format=j", ["json"]),
        ("mesh nothing ", []),
    ],
)
def test_completion_offers_what_is_valid_at_the_cursor(
    line: str, expected: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    print_candidates(cli, line)
    assert capsys.readouterr().out.splitlines() == expected


def test_shell_completion_adds_and_removes_exactly_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert install() == 1
    file = tmp_path / ".bashrc"
    file.write_text("alias ll='ls -l'")
    assert install() == install() == 0
    first, second = file.read_text().splitlines()
    assert first == "alias ll='ls -l'"
    assert second.startswith("complete -C /")
    uninstall()
    assert file.read_text() == "alias ll='ls -l'\n"
