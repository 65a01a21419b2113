"""Places that endanger the file, and the manual's backup."""

import asyncio
import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from streamfw import App
from streamfw.cli.commands import make_program
from streamfw.errors import BuildError
from streamfw.integrations.sync import SyncApp
from streamfw_sqlite import location
from streamfw_sqlite.location import location_refusal, location_warnings

ALONE = "mounted without its directory"
ROOT = "30 29 0:50 / / rw,relatime master:1 - overlay overlay rw,lowerdir=/l"


@pytest.fixture
def mounts(tmp_path, monkeypatch):
    """Sets the lines of mountinfo. Creating real mounts needs rights that a test may lack."""
    monkeypatch.setattr(location, "MOUNTS", tmp_path / "mountinfo")
    return lambda *lines: location.MOUNTS.write_text("\n".join([*lines, ""]))


def mount(point, kind="ext4", id=40, parent=30):
    escaped = re.sub(r"[ \t\n\\]", lambda found: f"\\{ord(found[0]):03o}", str(point))
    return f"{id} {parent} 254:0 /home/me/shop.db {escaped} rw,relatime - {kind} /dev/vda rw"


@pytest.mark.parametrize(
    ("lines", "path", "says"),
    [
        ([ROOT, mount("/app/shop.db")], "/app/shop.db", ALONE),
        ([mount("/my app/a\\040\tü.db"), ROOT], "/my app/a\\040\tü.db", ALONE),
        ([ROOT, mount("/app"), mount("/app/shop.db", id=41, parent=40)], "/app/shop.db", ALONE),
        ([ROOT, mount("/app", "nfs4")], "/app/data/shop.db", "network file system (nfs4)"),
        ([ROOT, mount("/app", "autofs"), mount("/app", "fuse.sshfs", 41, 40)], "/app/shop.db", "(sshfs)"),
        ([ROOT, mount("/app", "virtiofs")], "/app/shop.db", "named volume"),
        ([ROOT, mount("/app")], "/app/shop.db", None),
        ([ROOT, mount("/app/shop.db"), mount("/app", id=41)], "/app/shop.db", None),  # hidden by the directory
        ([ROOT, mount("/app", "nfs"), mount("/app/data", id=41, parent=40)], "/app/data/shop.db", None),
        ([ROOT, mount("/app/shop", "nfs"), "nonsense"], "/app/shop.db", None),
        ([mount("/", "9p", 30, 30)], "/app/shop.db", None),
    ],
)
def test_mounts_are_read(mounts, lines, path, says):
    mounts(*lines)
    texts = filter(None, [location_refusal(path), *location_warnings(path)])
    assert [says in text for text in texts] == ([True] if says else [])


def test_a_symbolic_link_is_judged_by_its_target_and_a_hard_link_is_reported(file, mounts):
    link = file.path.with_name("link.db")
    link.symlink_to(file.path)
    file.path.touch()
    assert location_refusal(str(link)) is None  # without mountinfo, as on macOS
    mounts(ROOT, mount(file.path.resolve()))
    assert ALONE in location_refusal(str(link))
    mounts(ROOT)
    os.link(file.path, file.path.with_name("other.db"))
    assert ["hard links" in text for text in location_warnings(str(link))] == [True]


@pytest.mark.parametrize("role", ["broker", "store"])
async def test_a_file_that_is_mounted_alone_is_refused(file, mounts, role):
    mounts(ROOT, mount(file.path.resolve()))
    app = App(brokers={"default": file.url}) if role == "broker" else App(brokers={"db": file.url}, store="db")
    with pytest.raises(ExceptionGroup) as refusal:
        async with app.running():
            pass
    assert refusal.group_contains(BuildError, match=ALONE)
    assert not file.path.exists()


def test_a_program_that_never_connects_is_refused_too(file, mounts):
    mounts(ROOT, mount(file.path.resolve()))
    with file.connect() as db, db, pytest.raises(ExceptionGroup) as refusal:
        SyncApp(App(brokers={"default": file.url})).publish("orders", 1, using=db)
    assert refusal.group_contains(BuildError, match=ALONE)


@pytest.mark.slow
def test_commands_publish_nothing_there_but_still_inspect_it(file, mounts, monkeypatch):
    def run(*words):
        result = CliRunner().invoke(make_program(), words)
        return result.exit_code, ALONE in " ".join(result.output.split())

    program = f"from streamfw import App\napp = App(brokers={{'default': {file.url!r}}})"
    file.path.with_name("mounted_alone.py").write_text(program)
    monkeypatch.syspath_prepend(file.path.parent)
    assert run("publish", "orders", "1", "--broker", file.url) == (0, False)
    mounts(ROOT, mount(file.path.resolve()))
    assert run("publish", "orders", "2", "--broker", file.url) == (1, True)
    assert run("check", "mounted_alone:app") == (1, True)
    assert run("status", "--app", "mounted_alone:app") == (0, False)
    assert file.bodies() == [b"1"]


@pytest.mark.slow
async def test_the_backup_of_the_refusal_has_the_commits_that_only_the_log_has(file, mounts):
    backup = file.path.with_name("backup.db")
    async with App(brokers={"default": file.url}).running() as app:
        await app.publish_many("orders", range(20))
        mounts(ROOT, mount(file.path.resolve()))
        command = re.search("`python (.*?) /tmp/backup.db`", location_refusal(str(file.path)))[1]
        await asyncio.to_thread(subprocess.run, f"{sys.executable} {command} {backup}", shell=True, check=True)
    with closing(sqlite3.connect(backup)) as db:
        assert db.execute("select count(*) from streamfw_message").fetchone() == (20,)


def test_a_warning_is_logged_once_also_by_a_program_that_never_connects(file, mounts, caplog):
    mounts(ROOT, mount(file.path.resolve().parent, "nfs4"))
    events = SyncApp(App(brokers={"default": file.url}))
    with file.connect() as db, db:
        events.publish("orders", 1, using=db)
        events.publish("orders", 2, using=db)
    assert caplog.text.count("network file system") == 1


@pytest.mark.slow
def test_check_warns_without_creating_the_file(file, mounts, monkeypatch):
    mounts(ROOT, mount(file.path.resolve().parent, "nfs4"))
    program = f"from streamfw import App\napp = App(brokers={{'default': {file.url!r}}})"
    file.path.with_name("on_the_network.py").write_text(program)
    monkeypatch.syspath_prepend(file.path.parent)
    result = CliRunner().invoke(make_program(), ["check", "on_the_network:app"])
    assert result.exit_code == 0
    assert "network file system" in " ".join(result.output.split())
    assert not file.path.exists()


async def test_the_manuals_backup_ends_on_a_busy_file_and_can_be_restored(file, monkeypatch):
    page = (Path(__file__).parents[3] / "docs/brokers/sqlite.md").read_text()
    backup, remove, copy = map(shlex.split, re.findall(r"^\$ (.*)", page.partition("## Backups")[2], re.MULTILINE))
    monkeypatch.chdir(file.path.parent)
    commits = 0

    def back_up():
        """Run the statement of the shell, while another connection commits between its steps."""

        def commit():
            nonlocal commits
            commits += 1
            other.execute("insert into noise values (1)")

        with file.connect() as db, file.connect(isolation_level=None) as other:
            other.execute("pragma synchronous = off")
            db.set_progress_handler(commit, 20)
            db.execute(backup[-1])

    app = App(brokers={"default": file.url})
    async with app.running():
        await app.publish_many("orders", range(100))
        file.script("create table noise (n)")
        await asyncio.to_thread(back_up)
        await app.publish("orders", "after the backup")
    assert commits > 1

    for name in remove[2:]:
        Path(name).unlink(missing_ok=True)
    shutil.copy(*copy[1:])
    async with app.running():
        await app.publish("orders", 100)
    assert file.column("pragma integrity_check") == ["ok"]
    assert file.bodies() == [b"%d" % number for number in range(101)]
