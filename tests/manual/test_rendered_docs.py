"""Pages that come from code and results are what `make docs` would write now."""

import inspect
import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import msgspec
import pytest
import yaml

from streamfw.broker import Broker
from streamfw_kafka import KafkaBroker
from streamfw_kafka.settings import Settings as KafkaSettings
from streamfw_rabbit import RabbitBroker
from streamfw_rabbit.settings import Settings as RabbitSettings
from streamfw_redis import RedisBroker
from streamfw_redis.settings import Settings as RedisSettings
from streamfw_sqlite import SqliteBroker
from streamfw_sqlite.settings import Settings as SqliteSettings

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("script", ["scripts/render_docs.py", "scripts/render_api.py"])
def test_rendered_pages_are_up_to_date(script: str) -> None:
    done = subprocess.run([sys.executable, script, "--check"], cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr


def test_every_page_is_in_the_navigation() -> None:
    config = yaml.safe_load((ROOT / "mkdocs.yml").read_text())
    listed = set(re.findall(r"[\w/-]+\.md", f"{config['nav']} {config['not_in_nav'].replace('/', ' ')}"))
    assert {page.relative_to(ROOT / "docs").as_posix() for page in ROOT.glob("docs/**/*.md")} - listed == set()


@pytest.mark.slow
def test_the_site_builds_and_loads_nothing_from_elsewhere(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    pages = {page.relative_to(tmp_path).as_posix(): page.read_text() for page in tmp_path.rglob("*.html")}
    loading = r"""<(?:script|link|img|iframe)\b[^>]*(?:src|href)=["']?(?:https?:)?//"""
    assert [name for name, html in pages.items() if re.search(loading, html)] == []
    assert [name for name, html in pages.items() if "```" in html or "<p>::: " in html] == []
    assert 'href="../../files/examples/fastapi_orders/"' in pages["how-to/fastapi/index.html"]
    assert "test_orders.py" in pages["files/examples/fastapi_orders/index.html"]
    entries = json.loads((tmp_path / "search/search_index.json").read_text())["docs"]
    found = {entry["location"].removeprefix("reference/") for entry in entries}
    assert {"api/#streamfw.App.publish", "errors/#streamfw.errors.OutcomeUnknown", "cli/#dlq-requeue"} <= found
    assert {"api-testing/#streamfw.testing.TestApp.assert_acked", "api-kafka/#streamfw_kafka.Topic"} <= found
    assert [place for place in found if place.startswith("api-extensions/")] == []
    assert "migrating/from-celery/" in found

    assert [name for name, html in pages.items() if "<p>[!WARNING]" in html] == []
    assert 'class="admonition warning"' in pages["brokers/redis/index.html"]
    assert re.search(r'href="../api-options/#[^"]+">PublishOptions</a>', pages["reference/api/index.html"])
    options = pages["reference/api-options/index.html"]
    assert 'href="../api-subscribers/#streamfw.Backoff"' in options
    assert "workers int 1 how many messages this process handles" in text_of(options)
    assert "Batch(size: int, wait: float = 0.0)" in text_of(pages["reference/api-subscribers/index.html"])
    assert "if_waiting: Literal[" in text_of(pages["reference/api/index.html"])


def text_of(html: str) -> str:
    return " ".join(re.sub("<[^>]*>", "", html).split())


def test_the_page_on_stability_has_the_oldest_versions_that_the_code_names() -> None:
    python = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"].removeprefix(">=")
    api = "".join(page.read_text() for page in ROOT.glob("docs/reference/api*.md"))
    summaries = re.findall(r"^- \*\*\w+\.\w+Broker\*\*.*", api, re.M)
    servers = re.findall(r"(\w+) (\d[\d.]*) or", " ".join(summaries))
    assert len(servers) == 7
    page = (ROOT / "docs/project/stability.md").read_text()
    oldest = dict(re.findall(r"^\| \[?(\w+)\S* \| (\d[\d.]*) \|", page, re.M))
    assert oldest.items() >= {("Python", python), *servers}


@pytest.mark.parametrize(
    ("broker", "settings"),
    [
        (KafkaBroker, KafkaSettings),
        (RabbitBroker, RabbitSettings),
        (RedisBroker, RedisSettings),
        (SqliteBroker, SqliteSettings),
    ],
)
def test_a_docstring_says_each_option_and_its_default(broker: type[Broker], settings: type[msgspec.Struct]) -> None:
    options = [p.name for p in inspect.signature(broker).parameters.values() if p.kind is p.KEYWORD_ONLY]
    kept = {field.name: field.default for field in msgspec.structs.fields(settings)}
    said = re.findall(r"^- `(\w+)` \((.+?)\): \S", inspect.getdoc(broker) or "", re.M)
    assert said == [(name, json.dumps(kept.get(name)).replace("null", "none")) for name in options]


def test_the_guarantees_fit_on_a_page() -> None:
    assert len((ROOT / "docs/guarantees.md").read_text().split()) <= 2000
