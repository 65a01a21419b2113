"""What the command line does with the scenarios."""

import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks import scenarios

from .cases import ROUNDS, Scenario
from .document import PUBLISHED, RESULTS, Run, load, new_run, resumed, store
from .measuring import NoSuchCase, Rounds
from .quiet import Busy
from .render import CHARTS, files, preview
from .tables import table, verdicts


@dataclass(frozen=True, kw_only=True)
class Options:
    """The options of the command line. Raises `ValueError`."""

    rounds: int = ROUNDS
    quick: bool = False
    only: str = ""
    fresh: bool = False
    loop: str = "uvloop"
    publish: bool = False
    steal: float = 0.0

    def __post_init__(self) -> None:
        if self.rounds < 1:
            raise ValueError("--rounds must be at least 1")
        if not 0 <= self.steal <= 1:
            raise ValueError("--steal is a share of one core from 0 to 1, such as 0.25")
        if self.publish and (self.quick or self.only or self.rounds < ROUNDS):
            raise ValueError(f"--publish needs whole scenarios and {ROUNDS} rounds: omit --quick, --only and --rounds")


def run_all(names: Sequence[str], options: Options) -> list[str]:
    """Measure scenarios, and return the failures. Only a machine that stays busy ends the run early."""
    chosen = [scenarios.module(name).scenario(options.loop) for name in names]
    failures: list[str] = []
    try:
        runs = [_begun(scenario, options) for scenario in chosen]
    except ValueError as error:
        _say(str(error))
        return [str(error)]
    if not (options.quick or options.only):
        minutes = {one.name: _minutes_left(one, run, options.rounds) for one, run in zip(chosen, runs, strict=True)}
        parts = ", ".join(f"{name} {some:.1f}" for name, some in minutes.items())
        _say(f"expect about {sum(minutes.values()):.0f} minutes on two cores: {parts}")
    for place, (scenario, run) in enumerate(zip(chosen, runs, strict=True)):
        began = time.monotonic()
        try:
            failures += [f"{scenario.name}: {why}" for why in _run(scenario, run, options)]
        except Busy as error:
            failures.append(f"{', '.join(names[place:])}: {error}")
            break
        except NoSuchCase as error:
            failures.append(f"{scenario.name}: {error}")
        except Exception as error:
            _say(f"{scenario.name}: FAILED\n{traceback.format_exc()}")
            failures.append(f"{scenario.name}: {type(error).__name__}, see above")
        _say(f"{scenario.name} took {(time.monotonic() - began) / 60:.1f} minutes")
    if failures:
        _say("\n- ".join(["not finished, and not published; the same command without --fresh continues:", *failures]))
    return failures


def publish(run: Run) -> None:
    """Put a run into docs/project/benchmarks.json and the pages. Raises `ValueError` if it is not fit for that."""
    texts = files(load(PUBLISHED) | {run.scenario: run})
    store(run, PUBLISHED)
    _write(texts)


def render() -> None:
    """Write the pages."""
    _write(files(load(PUBLISHED)))


def _write(texts: Mapping[Path, str]) -> None:
    for path in set(CHARTS.glob("*.svg")) - texts.keys():
        path.unlink()
    for path, text in texts.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def _begun(scenario: Scenario, options: Options) -> Run:
    run = new_run(scenario, options.loop, trial=options.quick or bool(options.only))
    stored = None if run.trial or options.fresh else load(RESULTS).get(scenario.name)
    if stored is not None:
        run = resumed(run, stored)
        what = "continuing" if run is stored else "the code or the machine has changed, so this replaces"
        _say(f"{scenario.name}: {what} the run of {stored.date}")
    return run


def _minutes_left(scenario: Scenario, run: Run, rounds: int) -> float:
    done = sum(len(case.samples) for case in run.cases) / max(1, len(run.cases))
    return scenario.minutes * max(0, rounds - done) / ROUNDS


def _run(scenario: Scenario, run: Run, options: Options) -> list[str]:
    """Measure what is missing, print the figures, and publish them. Return why the run is not finished."""
    if run.objections(options.rounds):
        rounds = Rounds(scenario=scenario, run=run, quick=options.quick, steal=options.steal, save=_save, report=_say)
        rounds.measure(1 if options.quick else options.rounds, options.only)
    print(f"\n{table(run.cases)}\n{verdicts(run)}", flush=True)
    if all(case.samples for case in run.cases) and not (run.failed or options.only):
        print(preview(run), flush=True)
    if run.trial:
        return [f"{name!r} failed: {error}" for name, error in run.failed.items()]
    objections = run.objections(options.rounds)
    if options.publish and not objections:
        publish(run)
    return objections


def _save(run: Run) -> None:
    if not run.trial:
        store(run, RESULTS)


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
