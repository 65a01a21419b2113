"""Tells whether a name has accepted a message since it refused one, because it was full or its broker was away."""

from __future__ import annotations

from typing import Final

from streamfw.errors import PublishError
from streamfw.outcome.deciding import is_broker_trouble

_ATTRIBUTE: Final = "_streamfw_blockage"
_REMEMBERED: Final = 1000  # names


class Blockage:
    """A series of refusals by one name. Each of their errors refers to it."""

    last_refusal = 0
    is_over = False


class Blockages(dict[str, Blockage]):
    """The current blockages of one broker, by name. `refusals` counts the refusals of all names."""

    refusals = 0

    def note_error(self, error: Exception) -> None:
        """Note the error of a publish."""
        if not isinstance(error, PublishError) or not is_broker_trouble(error):
            return
        self.refusals += 1
        blockage = self.setdefault(error.name, Blockage())
        blockage.last_refusal = self.refusals
        vars(error)[_ATTRIBUTE] = blockage
        if len(self) > _REMEMBERED:
            del self[next(iter(self))]

    def note_success(self, name: str, refusals_before: int) -> None:
        """Note an accepted message. It counts only if it was sent after the name's last refusal, because the message
        that has filled a queue may be confirmed after the next one was refused."""
        blockage = self.get(name)
        if blockage is not None and blockage.last_refusal <= refusals_before:
            blockage.is_over = True
            del self[name]


def blockages_of(error: BaseException) -> list[Blockage]:
    """Return the blockages behind an error. If no publish has raised the error, its blockage is never over."""
    if isinstance(error, BaseExceptionGroup):
        return [blockage for member in error.exceptions for blockage in blockages_of(member)]
    return [vars(error).get(_ATTRIBUTE) or Blockage()]
