"""Bar charts as SVG. The same figures give the same bytes.

The background is transparent, and each colour can be read on white and on black, so one file serves both themes.
"""

from collections.abc import Mapping, Sequence
from html import escape

from .stats import median
from .tables import number

WIDTH, LEFT, ROW = 760, 250, 20
INK, BAR = "#777f89", "#2f81f7"


def bars(title: str, groups: Mapping[str, Mapping[str, Sequence[float]]]) -> str:
    """Return a bar for each median, with a line for its range. `groups` maps a heading to the rounds of each bar."""
    scale = (WIDTH - LEFT - 60) / (max(max(rounds) for group in groups.values() for rounds in group.values()) or 1)
    parts, top = [_text(10, 20, title, 'font-weight="bold"')], 24
    for heading, group in groups.items():
        top += ROW + 8
        parts.append(_text(10, top, heading, 'font-weight="bold"'))
        for name, rounds in group.items():
            top += ROW
            low, high = LEFT + min(rounds) * scale, LEFT + max(rounds) * scale
            parts += [
                _text(LEFT - 8, top, name, 'text-anchor="end"'),
                f'<rect x="{LEFT}" y="{top - 12}" width="{median(rounds) * scale:.1f}" height="15" fill="{BAR}"/>',
                f'<path d="M{low:.1f} {top - 9}v9m0 -4.5H{high:.1f}m0 -4.5v9" fill="none" stroke="{INK}" '
                'stroke-width="2"/>',
                _text(high + 8, top, number(median(rounds)), 'text-anchor="start"'),
            ]
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {top + 14}" role="img" '
        f'font-family="sans-serif" font-size="13" fill="{INK}">'
    )
    return "\n".join([head, f"<title>{escape(title)}</title>", *parts, "</svg>\n"])


def _text(x: float, y: float, text: str, attribute: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {attribute}>{escape(text)}</text>'
