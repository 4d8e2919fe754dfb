"""The reader of the manual's examples finds every step, and rejects output that differs from the page."""

import pytest

from tests.manual.pages import ROOT, Command, File, all_examples, examples_of

PAGE = """\
<!-- setup: sample -->

=== "Consul"

    ```hcl title="a.hcl"
    Kind = "mesh"
    ```

=== "Istio"

    ```console
    $ mesh apply \\
      -f a.yaml
    ```

```sh
not run
```

<!-- tolerance: 5 -->
```console
server1$ count
90 api v1
```
"""


def test_a_page_runs_once_for_each_tab_with_the_steps_outside_the_tabs(tmp_path):
    (tmp_path / "page.md").write_text(PAGE)
    consul, istio = examples_of(tmp_path / "page.md")
    count = Command("server1", "count", 5, ["90 api v1"])
    assert consul.steps == [File("local", "a.hcl", 'Kind = "mesh"\n'), count]
    assert istio.steps == [Command("local", "mesh apply \\\n  -f a.yaml"), count]


def test_the_tutorial_continues_the_readmes_first_example():
    readme, tutorial = (examples_of(ROOT / page)[0].steps for page in ("README.md", "docs/tutorial/index.md"))
    assert tutorial[: len(readme)] == readme


def test_a_console_block_that_would_not_run_is_an_error(tmp_path):
    (tmp_path / "page.md").write_text("```console\n$ true\n```\n")
    with pytest.raises(AssertionError, match="needs a setup comment"):
        examples_of(tmp_path / "page.md")


@pytest.mark.parametrize(
    ("expected", "status", "output", "is_satisfied"),
    [
        ([], 0, "anything", True),
        ([], 1, "", False),
        (["a  b", "...", "d"], 1, "a b\nc\nd", True),
        (["d", "a"], 0, "a\nd", False),
        (["ID: ..."], 0, "ID: 6b7e", True),
        (["api"], 0, "api v1", False),
        (["90 api v1"], 0, "  86 api v1", True),
        (["90 api v1"], 0, "  84 api v1", False),
        (["90 api v1"], 0, "  90 api v2", False),
    ],
)
def test_output_is_compared_line_by_line_and_in_order(expected, status, output, is_satisfied):
    assert Command("local", "", 5, expected).is_satisfied_by(status, output) is is_satisfied


def test_a_command_that_fails_runs_only_once_without_a_time_for_retries():
    results = [(0, ""), (1, "not yet")]
    with pytest.raises(AssertionError, match="not yet"):
        Command("local", "curl").check(results.pop, 0)
    assert results == [(0, "")]


def test_fewer_than_a_tenth_of_the_manuals_commands_are_repeated():
    commands = {id(step): step for one in all_examples() for step in one.steps if isinstance(step, Command)}.values()
    assert 0 < sum(one.is_repeated for one in commands) < len(commands) / 10
