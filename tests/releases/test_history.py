"""The source of releases comes from git's history."""

import pytest

from . import history


@pytest.mark.parametrize("lacks", ["history", "git"])
def test_a_copy_without_history_is_told_what_it_needs(lacks, tmp_path, monkeypatch):
    monkeypatch.setattr(history, "ROOT", tmp_path)
    monkeypatch.setattr(history, "UNPACKED", tmp_path / "releases")
    monkeypatch.setenv("GIT_DIR", str(tmp_path / ".git"))
    if lacks == "git":
        monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(history.MissingHistory, match=r"0\.1\.0, which is the commit b6f9a05 .* full clone"):
        history.source_of(history.OLDEST)
    assert list(tmp_path.iterdir()) == []
