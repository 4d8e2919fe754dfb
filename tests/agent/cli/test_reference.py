from pathlib import Path

from agent.cli.reference import reference


def test_the_reference_page_matches_the_commands() -> None:
    page = Path(__file__).parents[3] / "docs/reference/cli.md"
    due = "python -m agent.cli.reference > docs/reference/cli.md"
    assert page.read_text() == reference(), f"it is made anew by: {due}"
