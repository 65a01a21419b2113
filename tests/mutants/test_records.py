"""A later run of a sample reports only what today's tests have shown."""

import json
from argparse import ArgumentTypeError

import pytest

from . import records
from .__main__ import ROOT, path_in_tests

OLD = "tests/test_old.py::test"
KEPT = "tests/test_kept.py::test"


def test_the_report_forgets_a_changed_file(tmp_path, capsys):
    (tmp_path / "mutants.json").write_text(json.dumps(["a", "b", "c"]))
    (tmp_path / "reached-by-all").touch()
    (tmp_path / "reached-1.jsonl").write_text(f'["{OLD}_broken", 1, null]\n["{KEPT}", 1, [1, 2]]\n')
    (tmp_path / "0.caught").write_text(OLD)
    (tmp_path / "1.caught").write_text(KEPT)
    (tmp_path / "2.survived").write_text(json.dumps({"passed": [OLD, KEPT], "left": 0}))
    records.report(tmp_path, 3)
    assert capsys.readouterr().out.splitlines()[1:] == [
        "    2 tests passed",
        f"1 tests or files fail without a mutant and were left out, such as {OLD}_broken",
        "2 of 3 mutants were caught",
    ]

    records.forget_files(tmp_path, ["tests/test_old.py"])
    records.report(tmp_path, 3)
    assert capsys.readouterr().out.splitlines()[3:] == [
        "    1 tests passed",
        "only some tests have run; give no path to run all",
        "1 of 3 mutants were caught",
    ]


def test_a_path_has_one_spelling_and_spares_its_namesakes(monkeypatch):
    monkeypatch.chdir(ROOT)
    assert path_in_tests("./tests/core/") == path_in_tests(f"{ROOT}/tests/core") == "tests/core"
    assert not records.is_among(f"{OLD}_broken", [OLD, "tests/test"])
    for wrong in ("tests/missing", "streamfw"):
        with pytest.raises(ArgumentTypeError, match=wrong):
            path_in_tests(wrong)
