"""`make compare` finds a changed rule."""

import shutil

import pytest

from tests.releases.history import ROOT

from .compare import PLACES, differences
from .programs import Program
from .samples import orders


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_only_the_programs_that_need_a_changed_rule_are_reported(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.generated.verdicts.compare.TRIES", 2)
    shutil.copytree(ROOT / "streamfw", tmp_path / "streamfw")
    with (tmp_path / "streamfw/outcome/verdicts.py").open("a") as rules:
        rules.write("dead_letter = lambda error: Drop()\n")
    runs = {where: (Program(orders("raise", "KeyError"), attempts=1), where) for where in PLACES}
    runs["unchanged"] = Program(orders("raise", "KeyError")), "memory"

    reports = differences(tmp_path, runs)
    assert [report.partition(",")[0] for report in reports] == PLACES
    assert all("only the release: counted dropped\n  only today: counted dead" in report for report in reports)
