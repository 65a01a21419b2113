"""A relative path in a configuration file means one database, wherever a process starts."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from streamfw import App
from streamfw.cli.commands import make_program
from streamfw.config import load
from streamfw.config.reading import read_options
from streamfw.errors import ConfigError


@pytest.fixture
def service(tmp_path, monkeypatch):
    """The directory of the configuration file. The working directory is another one."""
    service = tmp_path / "my 100% shop"
    service.mkdir()
    (service / "streamfw.toml").write_text('[brokers.default]\nurl = "sqlite:///shop.db?lease=20"')
    (tmp_path / "cron").mkdir()
    monkeypatch.chdir(tmp_path / "cron")
    monkeypatch.setenv("STREAMFW_CONFIG", f"../{service.name}/streamfw.toml")
    return service


def run(*words):
    return CliRunner().invoke(make_program(), words, env={"COLUMNS": "2000"})


def test_apps_and_commands_use_the_database_beside_the_file(service):
    assert App().build().brokers["default"].path == str(service / "shop.db")
    assert run("publish", "orders", "1").exit_code == 0
    assert (service / "shop.db").exists()
    assert not list(Path().iterdir())


def test_a_path_leaves_a_linked_directory_as_it_does_from_inside(tmp_path):
    release = tmp_path / "releases/5"
    release.mkdir(parents=True)
    (release / "streamfw.toml").write_text('[target]\nurl = "sqlite:///../shop.db"')
    (tmp_path / "current").symlink_to(release)
    options, _ = read_options(tmp_path / "current/streamfw.toml", {}, ["target"], {})
    assert options["target"]["url"] == f"sqlite:///{tmp_path}/releases/shop.db"


def test_another_database_in_the_working_directory_is_refused_with_both_paths(service):
    assert run("publish", "orders", "1", "--broker", "sqlite:///shop.db").exit_code == 0
    with pytest.raises(ExceptionGroup) as refusal:
        App().build()
    published = run("publish", "orders", "2")
    assert published.exit_code != 0
    for text in (str(refusal.value.exceptions[0]), published.stderr):
        assert str(service / "shop.db") in text
        assert str(Path("shop.db").absolute()) in text
    assert not (service / "shop.db").exists()


@pytest.mark.slow
def test_a_link_to_the_same_database_is_no_other(service):
    assert run("publish", "orders", "1").exit_code == 0
    Path("shop.db").symlink_to(service / "shop.db")
    assert run("publish", "orders", "2").exit_code == 0


def test_a_url_that_replaces_that_of_the_file_counts_from_the_working_directory(service, monkeypatch):
    Path("shop.db").write_text("a database")
    expected = str(Path("shop.db").absolute())
    assert App(broker="sqlite:///shop.db").build().brokers["default"].path == expected
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", "sqlite:///shop.db")
    assert App().build().brokers["default"].path == expected


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("postgres+embedded://.data?schema=s", "postgres+embedded://{}/.data?schema=s"),
        ("sqlite+aiosqlite:///./data/shop.db", "sqlite+aiosqlite:///{}/data/shop.db"),
        ("sqlite:////var/shop.db", None),
        ("sqlite:///~/shop.db", None),
        ("postgres://localhost/shop", None),
    ],
)
def test_each_url_of_a_file(tmp_path, url, expected):
    expected = (expected or url).format(tmp_path)
    (file := tmp_path / "app.toml").write_text(f'outbox_aliases = ["{url}"]\n[brokers.db]\nurl = "{url}"')
    settings = load(file, {})
    assert (settings.brokers["db"]["url"], settings.outbox_aliases) == (expected, [expected])
    file.write_text(f'target = "{url}"')
    assert read_options(file, {}, ["target"], {}) == ({"target": {"url": expected}}, [])


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_a_file_in_utf16_is_refused_with_the_cause(encoding, tmp_path):
    (file := tmp_path / "app.toml").write_text('name = "shop"', encoding)
    with pytest.raises(ConfigError, match="; save the file as UTF-8"):
        load(file, {})
