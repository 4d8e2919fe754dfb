from pathlib import Path

from agent.common.config.reference import reference


def test_the_reference_page_matches_the_definitions() -> None:
    page = Path(__file__).parents[4] / "docs/reference/configuration.md"
    due = "python -m agent.common.config.reference > docs/reference/configuration.md"
    assert page.read_text() == reference(), f"it is made anew by: {due}"
