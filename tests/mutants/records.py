"""What the runs of one sample have found. Its folder has these files:

- `mutants.json`: the description of each mutant.
- `reached-PID.jsonl`: each test's name, seconds and mutants. The mutants are null if it fails with all switches off.
- `reached-by-all`: exists if those files cover all tests, and says whether `--rest` was given.
- `NUMBER.caught`: the name of the test that catches a mutant.
- `NUMBER.survived`: the tests that pass with it, and how many are left.
"""

import json


def reached(state):
    return [json.loads(line) for path in state.glob("reached-*.jsonl") for line in path.read_text().splitlines()]


def is_among(name, paths):
    return any(name == path or name.startswith((f"{path}/", f"{path}::", f"{path}[")) for path in paths)


def forget_reach(state, paths):
    for record in state.glob("reached-*.jsonl"):
        lines = record.read_text().splitlines(keepends=True)
        record.write_text("".join(line for line in lines if not is_among(json.loads(line)[0], paths)))


def forget_passes(state, paths):
    for record in state.glob("*.survived"):
        found = json.loads(record.read_text())
        found["passed"] = [name for name in found["passed"] if not is_among(name, paths)]
        record.write_text(json.dumps(found))


def forget_files(state, paths):
    """Forget all about the tests of files that have changed or are gone."""
    (state / "reached-by-all").unlink(missing_ok=True)
    forget_reach(state, paths)
    forget_passes(state, paths)
    for record in state.glob("*.caught"):
        if is_among(record.read_text(), paths):
            record.unlink()


def trial_of(record):
    if not record.exists():
        return "its trial did not end; run the command again"
    found = json.loads(record.read_text())
    if found["left"]:
        return f"{len(found['passed'])} tests passed, and there was no time for {found['left']}"
    if found["passed"]:
        return f"{len(found['passed'])} tests passed"
    return "no reliable test reaches it"


def report(state, first):
    mutants = json.loads((state / "mutants.json").read_text())[:first]
    survivors = [number for number in range(len(mutants)) if not (state / f"{number}.caught").exists()]
    for number in sorted(survivors, key=mutants.__getitem__):
        print(f"{number:3} {mutants[number]}\n    {trial_of(state / f'{number}.survived')}")
    if failing := {name for name, _, numbers in reached(state) if numbers is None}:
        print(f"{len(failing)} tests or files fail without a mutant and were left out, such as {min(failing)}")
    if not (state / "reached-by-all").exists():
        print("only some tests have run; give no path to run all")
    print(f"{len(mutants) - len(survivors)} of {len(mutants)} mutants were caught")
