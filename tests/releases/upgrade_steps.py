"""The deliberate breaks of each supported release: refused pages and changed signatures. The changelog has each."""

from typing import NamedTuple


class Step(NamedTuple):
    """A part of a refusal's text, and the edit of the page that the refusal advises."""

    refusal: str
    old: str
    new: str


# The steps of each refused page, by the release's commit and the page's path.
UPGRADE_STEPS: dict[str, dict[str, list[Step]]] = {}

# The breaks of signatures by the release's commit, as `surface.breaks` words them.
CHANGED_SIGNATURES: dict[str, list[str]] = {
    "7932ae69": [
        "streamfw.brokerkit:range_mistakes is gone",
        "streamfw.brokerkit:PrivateParts.warn is gone",
        "streamfw.brokerkit:PrivateParts.warn_if_imported is gone",
    ]
}
