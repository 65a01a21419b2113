"""A scraper of one site. Its handlers are ordinary functions that block.

pip install '../..[postgres,embedded,cli]'
export STREAMFW_BROKERS__DEFAULT__URL=postgres+embedded://./data
streamfw run scraper:app &
streamfw publish pages '"https://example.org/"'

If the process is killed, it continues where it was. `streamfw status` shows how much is left.
"""

import re
import sqlite3
import urllib.request
from typing import Annotated
from urllib.parse import urljoin, urlsplit

from streamfw import App, Backoff, SyncPublisher, subscriber

LINK = re.compile(r'<a [^>]*href="([^"#]+)')


def store() -> sqlite3.Connection:
    """Open the table of pages. The connection is used by one thread and for one message."""
    database = sqlite3.connect("pages.db", timeout=30)
    database.execute("create table if not exists page (url text primary key, size int)")
    return database


@subscriber("pages", workers=8, attempts=5, backoff=Backoff(first=2), timeout=60)
def fetch(url: str, pages: Annotated[SyncPublisher[str], "pages"]) -> None:
    """Store a page, and publish its links within the site. Eight run at the same time, in threads."""
    with store() as database:
        if database.execute("select 1 from page where url = ?", (url,)).fetchone():
            return  # another page has led here before
    with urllib.request.urlopen(url, timeout=30) as answer:
        text = answer.read().decode(errors="replace")
    links = {urljoin(url, link) for link in LINK.findall(text)}
    pages.publish_many(link for link in sorted(links) if urlsplit(link).netloc == urlsplit(url).netloc)
    with store() as database:
        database.execute("insert or replace into page values (?, ?)", (url, len(text)))


app = App(fetch, name="scraper")
