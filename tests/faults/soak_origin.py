"""The code and the machine that a run of the soak comes from."""

import hashlib
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.document import this_machine

ROOT = Path(__file__).resolve().parents[2]
CHANGED = "+changes"


@dataclass(frozen=True, slots=True)
class Origin:
    """`commit` ends with ``+changes`` if the packages or tests differed from it. `source` is `source_digest`."""

    commit: str
    source: str
    machine: str


def here() -> Origin:
    # A commit that only stores results is no other program.
    commit = _git("log", "-1", "--format=%H", "--", ".", ":!docs/project/reliability").stdout.strip() or "unknown"
    if _git("status", "--porcelain", "--", "streamfw*", "tests").stdout:
        commit += CHANGED
    machine = this_machine()
    return Origin(
        commit, source_digest(ROOT), f"{machine.processor}, {machine.cores} cores, {machine.memory_gib:.0f} GiB"
    )


def source_digest(root: Path) -> str:
    """Return a digest of the packages without their version number. A round counts only for its own digest."""
    digest = hashlib.sha256()
    for file in sorted(root.glob("streamfw*/**/*")):
        path = file.relative_to(root)
        if file.is_file() and "__pycache__" not in path.parts and path.parts[0].isidentifier():
            content = re.sub(rb"(?m)^__version__ = .*", b"", file.read_bytes())
            digest.update(path.as_posix().encode() + b"\0" + content + b"\0")
    return digest.hexdigest()[:12]


def _git(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False)
