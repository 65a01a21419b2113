"""Rounds. A round runs each case of a scenario once, forwards and backwards in turn.

So cases that are compared run close together, and a drift of the machine favours neither. A run is saved after each
sample, and resumes with the samples that are missing. A sample that other work keeps disturbing is put off until the
next round, and costs no other sample.
"""

import math
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from . import quiet
from .cases import SECONDS, Case, CaseResult, Sample, Scenario
from .document import AGREEMENT, Run
from .stats import median

AIM = 1.25 * SECONDS  # leaves room for a faster repetition
ATTEMPTS, MOST_GROWTH, MOST_PASSES = 5, 100, 100
EXTRA_ROUNDS = 2  # for the samples that were put off
QUICK = 300  # messages
REPEATS = 3  # for each case, on average, until the cases agree in the control


class NoSuchCase(ValueError):
    """`only` matches nothing."""


@dataclass(kw_only=True)
class Rounds:
    """Adds samples to `run`. With `quick`, they are tiny, and the machine may be busy. `steal`: see `quiet`."""

    scenario: Scenario
    run: Run
    quick: bool = False
    steal: float = 0.0
    save: Callable[[Run], None] = lambda run: None
    report: Callable[[str], None] = print
    _warm: bool = False

    def measure(self, rounds: int, only: str = "") -> None:
        """Give each case `rounds` samples. A case that fails is noted, and the others go on. Raises `quiet.Busy`.

        `only` restricts it to the cases whose name contains it, and those that they are compared to.
        """
        if not self.quick:
            quiet.wait(self.report, self.steal)
        with self.scenario.cases() as cases:
            chosen = _chosen(cases, only)
            self._resume(chosen)
            for number in range(rounds + EXTRA_ROUNDS):
                for case in chosen[::-1] if number % 2 else chosen:
                    taken = len(self.run.case(case.name).samples)
                    if taken <= number and taken < rounds and case.name not in self.run.failed:
                        self._take(case, taken)
            if any(len(result.samples) < rounds for result in self.run.cases):
                return
            for _ in range(0 if self.quick else REPEATS * len(chosen)):
                if self.run.failed or self.run.disagreement <= AGREEMENT:
                    break
                self._repeat_an_outlier(chosen)

    def _resume(self, cases: Sequence[Case]) -> None:
        """Keep the stored samples. A case that has failed catches up in turn with the others of its work."""
        run, had = self.run, {result.name: result.samples for result in self.run.cases}
        if any(had.values()) and not self.scenario.facts.items() <= run.facts.items():
            self.report(f"{self.scenario.name}: a server has changed, so the stored samples are dropped")
            had, run.facts = {name: [] for name in had}, {}
        run.cases = [
            CaseResult(name=case.name, samples=had.get(case.name, []), goals=list(case.goals), fixed=case.fixed)
            for case in cases
        ]
        for name in run.failed:
            kept = len(had[name])
            for result in run.cases:
                if result.name.rpartition(": ")[0] == name.rpartition(": ")[0]:
                    del result.samples[kept:]
        run.failed = {}

    def _repeat_an_outlier(self, cases: Sequence[Case]) -> None:
        """Measure the sample again that is furthest from the usual control, in the case that is furthest from it."""
        controls = {result.name: result.extra(self.run.control or "") for result in self.run.cases}
        usual = median(map(median, controls.values()))
        case = max(cases, key=lambda case: abs(math.log(median(controls[case.name]) / usual)))
        values = controls[case.name]
        self.report(f"  the cases differ by {self.run.disagreement:.0%} in {self.run.control!r}: repeating one")
        self._take(case, values.index(max(values) if median(values) > usual else min(values)))

    def _take(self, case: Case, number: int) -> None:
        samples, label = self.run.case(case.name).samples, f"{self.scenario.name}, round {number + 1}: {case.name}"
        try:
            sample = self._sample(case, samples[-1] if samples else None)
        except quiet.Busy:
            raise
        except quiet.Disturbed as error:
            self.report(f"{label}: put off, because {error}")
        except Exception as error:
            self.report(f"{label}: FAILED\n{traceback.format_exc()}")
            self.run.failed[case.name] = type(error).__name__  # its text may hold a URL with a password
        else:
            self.report(f"{label}: {sample.count:,} in {sample.wall:.1f} s")
            samples[number : number + 1] = [sample]
        self.run.facts |= self.scenario.facts  # some are known only when a case has run
        self.save(self.run)

    def _sample(self, case: Case, last: Sample | None) -> Sample:
        if self.quick:
            return case.run(case.quick or min(case.count, QUICK))
        if case.fixed:
            return quiet.undisturbed(partial(case.run, case.count), self.report, self.steal)
        if not self._warm:  # new servers are slow, and that must not fall on the first case
            self._warm = True
            case.run(case.count)
        take = partial(_in_passes, case) if case.passes else partial(_long_enough, case, last)
        return quiet.undisturbed(take, self.report, self.steal)


def _in_passes(case: Case) -> Sample:
    passes: list[Sample] = []
    while sum(one.wall for one in passes) < SECONDS and len(passes) < MOST_PASSES:
        passes.append(case.run(case.count))
    return Sample(
        sum(one.count for one in passes),
        sum(one.wall for one in passes),
        sum(one.client for one in passes),
        sum(one.server for one in passes),
        {name: median(one.extra[name] for one in passes) for name in passes[0].extra},
    )


def _long_enough(case: Case, last: Sample | None) -> Sample:
    for _ in range(ATTEMPTS):
        last = case.run(case.count if last is None else math.ceil(last.count * min(MOST_GROWTH, AIM / last.wall)))
        if last.wall >= SECONDS:
            return last
    raise RuntimeError(f"no window lasted {SECONDS:g} s: the case must do as many messages as it is told")


def _chosen(cases: Sequence[Case], only: str) -> Sequence[Case]:
    wanted = {case.name for case in cases if only in case.name}
    while more := {goal.reference for case in cases if case.name in wanted for goal in case.goals} - wanted:
        wanted |= more
    if not wanted:
        raise NoSuchCase(f"no case has {only!r} in its name: {'; '.join(case.name for case in cases)}")
    return [case for case in cases if case.name in wanted]
