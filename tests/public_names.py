"""Reads `docs/reference/public-names.txt`."""

from pathlib import Path

LIST = Path(__file__).parents[1] / "docs/reference/public-names.txt"


def names_in(path: Path = LIST) -> list[str]:
    """Return the first word of each line that is no comment."""
    return [line.split()[0] for line in path.read_text().splitlines() if line and not line.startswith("#")]
