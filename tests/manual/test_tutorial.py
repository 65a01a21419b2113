"""The tutorial, followed to the letter in an empty folder. The servers of the tests replace its two containers.

What the page installs is here already. With ``TEST_TUTORIAL_INSTALL`` set to the path of a wheel or to a ``git+`` URL,
the reader makes a new environment and installs from there.
"""

import os
import re
import sys
from pathlib import Path

import httpx
import pytest

from tests.features.dashboard.kit import form_of, links_of, text_of
from tests.helpers import eventually_blocking
from tests.services._homes import free_port

from .blocks import ROOT
from .walk import PATIENCE, STEP, Walk, matches

pytestmark = pytest.mark.tools

INSTALL = os.environ.get("TEST_TUTORIAL_INSTALL", "")


class Reader(Walk):
    def __init__(self, folder: Path, servers: dict[str, str]) -> None:
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("STREAMFW_", "PYTEST_"))}
        if not INSTALL:
            clean["PATH"] = f"{Path(sys.executable).parent}:{clean['PATH']}"
        super().__init__(folder, clean, bool(INSTALL))
        ports = {port: str(free_port()) for port in ("8000", "8090")}
        own = os.urandom(4).hex()  # other tests use the same Kafka
        self.words = servers | ports | {name: f"{name}_{own}" for name in ("shop", "orders", "receipts")}
        self.words["streamfw dashboard"] = f"streamfw dashboard --listen {ports['8090']}"

    def page(self) -> str:
        """The page with this reader's ports, servers and names."""
        text = (ROOT / "docs/tutorial.md").read_text()
        text = re.sub("|".join(map(re.escape, self.words)), lambda found: self.words[found[0]], text)
        source = rf"streamfw\1 @ {INSTALL}" if INSTALL.startswith("git+") else rf"{INSTALL}\1"
        return re.sub(r"/path/to/streamfw(\[.*\])", source, text)

    def start(self) -> None:
        """Start both programs as step 3 does."""
        step = self.page().partition("\n## 3. ")[2].partition("\n## ")[0]
        for _, info, text, _ in STEP.findall(step):
            if info == "background":
                self._console(info, text)

    def requeue(self) -> None:
        """Follow the links that the page names."""
        address = f"http://127.0.0.1:{self.words['8090']}"
        printed = "".join(terminal.log.read_text() for terminal in self.terminals.values())
        link = re.search(rf"{address}/login\S+", printed)[0]
        with httpx.Client(base_url=address, follow_redirects=True, timeout=PATIENCE) as browser:

            def choose(page: httpx.Response, label: str) -> httpx.Response:
                eventually_blocking(lambda: links_of(browser.get(page.url), label), PATIENCE, f"a link {label!r}")
                return browser.get(page.url.join(links_of(browser.get(page.url), label)[0]))

            letters = choose(choose(browser.get(link), "Dead letters"), f"{self.words['orders']}.dead")
            assert "PRICES[order.item]" in text_of(letters)
            confirm = choose(letters, "Retry 1…")
            path, fields = form_of(confirm, "requeue")
            assert "1 dead letter retried" in text_of(browser.post(confirm.url.join(path), data=fields))


@pytest.mark.kafka
@pytest.mark.postgres
@pytest.mark.timeout(900)
def test_the_page_says_what_happens(tmp_path: Path, database, kafka) -> None:
    servers = {"postgresql://postgres:secret@localhost/shop": database.dsn, "kafka://localhost:9092": kafka.url}
    reader = Reader(tmp_path, servers)
    reader.follow(reader.page())
    assert reader.typed.count("streamfw run worker:app") == 6
    assert reader.typed[-1] == "streamfw check worker:app"


@pytest.mark.long
@pytest.mark.nats
@pytest.mark.postgres
@pytest.mark.timeout(900)
def test_the_shop_moves_to_nats_by_its_configuration(tmp_path: Path, database, own_nats) -> None:
    servers = {"postgresql://postgres:secret@localhost/shop": database.dsn, "kafka://localhost:9092": own_nats.url}
    reader = Reader(tmp_path, servers | {"create_topics = true": "", "kafka://...": "nats://...", ",kafka]": ",nats]"})
    reader.follow(reader.page())
    assert own_nats.url in (tmp_path / "streamfw.toml").read_text()
    assert reader.typed[-1] == "streamfw check worker:app"


def test_dots_stand_for_anything() -> None:
    assert matches("a ... c", "a b\nb c")
    assert matches("...", "")
    assert not matches("a ... c", "a b")
    assert not matches("a", "a b")
