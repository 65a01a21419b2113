"""Fuzzes the parsers with atheris: ``python -m tests.fuzz --seconds 20 --only journal``.

The first input of each kind of failure is written to ``finds/``, where ``make test`` replays it. The corpus grows in
``.cache/fuzz``.
"""

import argparse
import hashlib
import logging
import os
import random
import re
import resource
import subprocess
import sys
import traceback
from importlib import import_module
from pathlib import Path

import msgspec

from .inputs import FINDS, TARGETS, Endless, bounded, seeds_of

CACHE = Path(".cache/fuzz")
ODD = [None, True, 0, 1, -1, 2**15, 2**31, 2**48, 10**9, 2**63 - 1, 2**64 - 1, -(2**63), 1e308, 0.5, [], {}, [[]], [0]]
ODD += ["", "\0", "1234", "1e999999999", "999999999", "NaN", "[" * 3000, "{}", "ø", "9" * 5000]


def _changed(document, draw):
    """Replace, repeat or remove one value of a document, which changes of single bytes rarely do."""
    root = [document]
    places, containers = [], [root]
    for one in containers:
        places += [(one, key) for key in (list(one) if isinstance(one, dict) else range(len(one)))]
        containers += [
            child for child in (one.values() if isinstance(one, dict) else one) if type(child) in (dict, list)
        ]
    (parent, key), (other, place), choice = draw.choice(places), draw.choice(places), draw.randrange(6)
    if choice == 0 and parent is not root:
        del parent[key]
    elif choice == 1 and isinstance(parent, list):
        parent.insert(key, parent[key])
    elif choice == 2 and type(parent[key]) is int:
        parent[key] += draw.choice([-2, -1, 1, 2])
    else:
        parent[key] = draw.choice(ODD) if choice == 3 or type(other[place]) in (dict, list) else other[place]
    return root[0]


def fuzz(name, seconds):
    """Run one target in this process, which ends with it."""
    import atheris

    logging.disable()
    resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))  # beyond it, an input raises MemoryError
    with atheris.instrument_imports(include=TARGETS[name]):
        target = import_module(f"tests.fuzz.{name}")
    corpus, known = CACHE / name, set()
    corpus.mkdir(parents=True, exist_ok=True)
    for seed in seeds_of(name):
        (corpus / hashlib.sha1(seed).hexdigest()).write_bytes(seed)

    def one(data):
        try:
            with bounded():
                target.parse(data)
        except (Exception, Endless) as error:
            frames = traceback.extract_tb(error.__traceback__)
            ours = [frame for frame in frames if re.search(r"streamfw\w*/.*\.py$", frame.filename)] or frames
            if (kind := f"{type(error).__name__}-{ours[-1].name.strip('_<>')}") not in known:
                known.add(kind)
                (path := FINDS / f"{name}-{kind}-{hashlib.sha1(data).hexdigest()[:6]}").write_bytes(data)
                print(f"find: {path}: {error!r:.200}", file=sys.stderr, flush=True)

    def mutate(data, most, seed):
        head, gap, body = data.partition(b"\n\n")
        codec, draw = getattr(target, "DOCUMENT", None), random.Random(seed)
        if codec and draw.random() < 0.6:
            try:
                return (head + gap + codec.encode(_changed(codec.decode(body), draw)))[:most]
            except msgspec.MsgspecError, ValueError, OverflowError, RecursionError:
                pass
        return atheris.Mutate(data, most)

    flags = [f"-max_total_time={seconds}", "-max_len=16384", "-timeout=300", "-print_final_stats=1"]
    atheris.Setup([name, str(corpus), *flags, f"-artifact_prefix={FINDS}/{name}-"], one, custom_mutator=mutate)
    atheris.Fuzz()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=600, help="for each target")
    parser.add_argument("--only", choices=TARGETS)
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    arguments, failed = parser.parse_args(), False
    FINDS.mkdir(exist_ok=True)
    if arguments.child:
        return fuzz(arguments.only, max(1, arguments.seconds))
    for name in [arguments.only] if arguments.only else TARGETS:
        command = [sys.executable, "-m", "tests.fuzz", "--child", "--only", name, "--seconds", str(arguments.seconds)]
        done = subprocess.run(
            command, stderr=subprocess.PIPE, errors="replace", env=os.environ | {"MALLOC_ARENA_MAX": "1"}
        )
        finds = re.findall(r"^find: .*", done.stderr, re.MULTILINE)
        runs = re.search(r"number_of_executed_units: *(\d+)", done.stderr)
        print(*finds, f"{name}: {int(runs[1]) if runs else 0:,} executions, {len(finds)} finds", sep="\n", flush=True)
        if done.returncode:
            print(done.stderr[-3000:])
        failed |= bool(finds or done.returncode)
    sys.exit(int(failed))


if __name__ == "__main__":
    main()
