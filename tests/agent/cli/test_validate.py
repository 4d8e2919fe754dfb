from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli.main import cli


@pytest.mark.parametrize(
    ("text", "status", "said"),
    [
        ('data_dir = "/var/lib/mesh"\nservice { name = "web" }', 0, "Configuration is valid!"),
        ('service { name = "web" }', 1, "data_dir: must be set, except with -dev"),
        ('service {\n name = "web"\n prot = 80\n}', 1, "agent.hcl:4: service.prot: unknown key (did you mean port?)"),
    ],
)
def test_all_files_are_validated_before_a_missing_data_dir_is_reported(
    tmp_path: Path, text: str, status: int, said: str
) -> None:
    file = tmp_path / "agent.hcl"
    file.write_text(f'bind_addr = "127.0.0.1"\n{text}')
    result = CliRunner().invoke(cli, ["validate", str(file)])
    assert (result.exit_code, said in result.output) == (status, True), result.output
