"""A rich table that wraps only between words, so that ids and names can be copied.

If its longest words do not fit side by side, it is wider than the terminal, as the output of ``ps`` or ``psql`` is.
"""

from typing import Final, override

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.style import StyleType
from rich.table import Table
from rich.text import Text

from streamfw.util.printable import one_line

_LONGEST_WORD: Final = 255  # A longer one is no id or name, and is broken, or it would widen every row.


class TextTable(Table):
    """A table of text, which escapes control characters."""

    heading: str | None = None  # rich would wrap a `title` at the width of the table

    @override
    def add_row(self, *cells: RenderableType | None, style: StyleType | None = None, end_section: bool = False) -> None:
        """Add a row. A string is escaped to one line, and never read as markup."""
        escaped = (Text(one_line(cell)) if isinstance(cell, str) else cell for cell in cells)
        super().add_row(*escaped, style=style, end_section=end_section)

    @override
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for column in self.columns:
            words = [str(cell).split() for cell in (column.header, *column.cells)]
            longest = max((cell_len(word) for cell in words for word in cell), default=0)
            column.min_width = min(longest, _LONGEST_WORD)
            column.no_wrap = longest <= _LONGEST_WORD and all(len(cell) <= 1 for cell in words)
        least_width = sum(column.min_width or 0 for column in self.columns) + 2 * len(self.columns)
        if least_width > options.max_width:
            self.padding = 0  # one space still parts the columns
            least_width -= len(self.columns) + 1
        if self.heading:
            yield Text(one_line(self.heading), style="bold")
        yield Text()
        # With less than the least width, rich would leave out columns.
        yield from super().__rich_console__(console, options.update_width(max(least_width, options.max_width)))
        yield Text()
