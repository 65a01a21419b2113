"""The JSON document with the runs of all scenarios.

``benchmarks/results/runs.json`` gets each sample as it is measured. ``--publish`` copies runs from there into
``docs/project/benchmarks.json``, from which the pages are rendered.
"""

import datetime
import functools
import hashlib
import os
import platform
import subprocess
from importlib import metadata
from pathlib import Path

import msgspec

from .cases import ROUNDS, CaseResult, Scenario
from .stats import median

SCHEMA = 2
ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results" / "runs.json"
PUBLISHED = ROOT / "docs/project/benchmarks.json"
AGREEMENT = 0.2
"""By how much the highest median of a scenario's control may exceed the lowest."""
PACKAGES = (
    "msgspec",
    "uvloop",
    "asyncpg",
    "aiokafka",
    "aiormq",
    "aio-pika",
    "redis",
    "celery",
    "faststream",
    "pgqueuer",
    "procrastinate",
)


class Machine(msgspec.Struct, kw_only=True):
    """Where it ran."""

    processor: str
    cores: int
    memory_gib: float
    kernel: str


class Run(msgspec.Struct, kw_only=True):
    """One scenario, measured on one machine.

    `date` is UTC. `commit` ends with ``+`` if the code differed from it, and `code` is a digest of the packages.
    `cases` has every case, also those without samples. `failed` has the error of each case that failed.
    """

    scenario: str
    date: str
    commit: str
    code: str
    machine: Machine
    python: str
    loop: str
    versions: dict[str, str]
    facts: dict[str, str] = {}
    control: str | None = None
    cases: list[CaseResult] = []
    failed: dict[str, str] = {}
    trial: bool = False

    def case(self, name: str) -> CaseResult:
        """Return a case. Raises `KeyError`."""
        return {case.name: case for case in self.cases}[name]

    @property
    def disagreement(self) -> float:
        """By how much the highest median of the control exceeds the lowest."""
        medians = [median(case.extra(self.control)) for case in self.cases if self.control and case.samples]
        return max(medians) / min(medians) - 1 if medians else 0.0

    def objections(self, rounds: int = ROUNDS) -> list[str]:
        """Return the reasons why it is not finished. With the default, they forbid publishing it."""
        if self.trial:
            return ["a run with --quick or --only is never published"]
        if self.failed:
            return [f"{name!r} failed: {error}" for name, error in self.failed.items()]
        if (fewest := min((len(case.samples) for case in self.cases), default=0)) < rounds:
            return [f"it has {fewest} of {rounds} rounds"]
        if self.disagreement > AGREEMENT:
            return [f"its cases differ by {self.disagreement:.0%} in {self.control!r}, and {AGREEMENT:.0%} is allowed"]
        return []


class Document(msgspec.Struct, kw_only=True):
    """One run of each scenario."""

    schema: int = SCHEMA
    runs: list[Run] = []


def new_run(scenario: Scenario, loop: str, *, trial: bool = False) -> Run:
    """Return a run of a scenario, here and now, without its figures."""
    return Run(
        scenario=scenario.name,
        date=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        commit=_commit(),
        code=_code(),
        machine=this_machine(),
        python=platform.python_version(),
        loop=loop,
        control=scenario.control,
        trial=trial,
        versions={name: version for name in PACKAGES if (version := _version(name))},
    )


def load(path: Path) -> dict[str, Run]:
    """Return the runs of a document by scenario. Raises `ValueError` when it has another schema."""
    if not path.exists():
        return {}
    document = msgspec.json.decode(path.read_bytes())
    if document["schema"] != SCHEMA:
        raise ValueError(f"{path} has schema {document['schema']}, and this is {SCHEMA}: remove it and measure again")
    return {run.scenario: run for run in msgspec.convert(document, Document).runs}


def store(run: Run, path: Path) -> None:
    """Put a run into a document, in place of the one that it repeats. An interruption leaves the document whole."""
    runs = load(path) | {run.scenario: run}
    document = Document(runs=[runs[name] for name in sorted(runs)])
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_suffix(".draft")
    draft.write_bytes(msgspec.json.format(msgspec.json.encode(document), indent=1) + b"\n")
    draft.replace(path)


def resumed(new: Run, stored: Run | None) -> Run:
    """Return the stored run if it has measured the same code in the same setting. Otherwise return `new`."""
    return stored if stored is not None and _setting(stored) == _setting(new) else new


def _setting(run: Run) -> tuple[object, ...]:
    return run.code, run.machine, run.python, run.loop, run.versions


def this_machine() -> Machine:
    """Return what this machine is."""
    lines = Path("/proc/cpuinfo").read_text().splitlines() if os.path.exists("/proc/cpuinfo") else []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return Machine(
        processor=names[0] if names else platform.processor() or platform.machine(),
        cores=os.cpu_count() or 1,
        memory_gib=round(memory, 1),
        kernel=f"{platform.system()} {platform.release()}",
    )


def _version(name: str) -> str | None:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return None


@functools.cache
def _code() -> str:
    files = sorted(ROOT.glob("streamfw*/**/*.py"))
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]


@functools.cache
def _commit() -> str:
    def git(*arguments: str) -> str:
        done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
        return done.stdout.strip()

    # A commit that only stores results or pages is no other program.
    commit = git("log", "-1", "--format=%H", "--", "streamfw*", "benchmarks", "tests/services")[:12]
    changed = git("status", "--porcelain", "--untracked-files=no", "--", "streamfw*", "benchmarks")
    return (commit or "unknown") + ("+" if changed else "")
