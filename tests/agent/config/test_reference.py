from pathlib import Path

from agent.config.reference import reference


def test_the_reference_page_matches_the_definitions() -> None:
    page = Path(__file__).parents[3] / "docs/reference/configuration.md"
    due = "python -m agent.config.reference > docs/reference/configuration.md"
    assert page.read_text() == reference(), f"it is made anew by: {due}"
