"""A schedule's next run ends the retries of the last one. `tests/features/jobs` has that on each database."""

from datetime import datetime

import pytest

from streamfw import App, Backoff, Message, Retry, cron, every, subscriber
from streamfw.message import ERROR_TYPE
from streamfw.testing import TestApp

HOUR = 3600


async def runs_after_an_outage(error: BaseException | None = None, **options) -> tuple[list[datetime], list[Message]]:
    """Let a schedule fail for an hour. Return the runs that succeed in the next two minutes, and the dead letters."""
    runs: list[datetime] = []
    letters: list[Message] = []
    is_down = True

    @every(minutes=5, **options)
    async def clean(at: datetime) -> None:
        if is_down:
            raise error or Retry(30)
        runs.append(at)

    @subscriber("schedule.shop.clean.dead", group="audit")
    async def audit(message: Message) -> None:
        letters.append(message)

    async with TestApp(App(clean, audit, name="shop"), raise_errors=False) as tb:
        await tb.advance(HOUR + 10, timeout=120)
        is_down = False
        await tb.advance(120, timeout=120)
    return runs, letters


@pytest.mark.slow
@pytest.mark.parametrize("error", [KeyError("down"), Retry(30), Retry(30, counted=False)], ids=repr)
async def test_only_the_latest_run_follows_an_outage(error: BaseException) -> None:
    runs, letters = await runs_after_an_outage(error, backoff=Backoff(first=30, max=30))
    assert len(runs) == 1
    assert [letter.headers[ERROR_TYPE] for letter in letters] == ["Superseded"] * 11


async def test_a_long_delay_ends_when_the_next_run_is_due() -> None:
    runs, letters = await runs_after_an_outage(Retry(24 * HOUR))
    assert (len(runs), len(letters)) == (0, 11)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "run_count"),
    [({"attempts": 1000}, 12), ({"missed": "all"}, 12), ({"overlap": "skip"}, 1), ({"dead_letter": None}, 1)],
)
async def test_options_that_make_no_dead_letter(options, run_count: int) -> None:
    runs, letters = await runs_after_an_outage(**options)
    assert (len(runs), letters) == (run_count, [])


@pytest.mark.parametrize(
    "expression", ["*/90 * * * *", "0 */36 * * *", "0-59/90 * * * *", "*/90 * * * * *", "0 0 */45 * *", "0 0 * * */14"]
)
def test_a_cron_step_beyond_its_range_is_refused(expression: str) -> None:
    @cron(expression)
    async def report() -> None: ...

    with pytest.raises(ExceptionGroup, match=r"write @every\("):
        App(report, broker="memory://").build()


@pytest.mark.parametrize("expression", ["*/60 * * * *", "0 */24 * * *", "*/45 * * * * *", "0 0 1 */12 *"])
def test_a_cron_step_within_its_range_is_accepted(expression: str) -> None:
    @cron(expression)
    async def report() -> None: ...

    assert not App(report, broker="memory://").build().warnings
