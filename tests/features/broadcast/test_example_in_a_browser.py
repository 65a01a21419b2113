"""The example live_orders in Chromium, with two web processes."""

import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.features.dashboard.test_browser import page  # noqa: F401


@contextmanager
def web_process(folder):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        command = [sys.executable, "-m", "uvicorn", "live:web", "--fd", str(listening.fileno())]
        with subprocess.Popen(command, cwd=folder, pass_fds=[listening.fileno()]) as process:
            try:
                yield f"http://127.0.0.1:{listening.getsockname()[1]}"
                process.terminate()
                process.wait(60)
            finally:
                process.kill()


async def order(tab, item):
    await tab.get_by_label("Item").fill(item)
    await tab.get_by_role("button", name="Order").click()
    await expect(tab.get_by_text(f"{item} is shipped")).to_be_visible()


@pytest.mark.browser
@pytest.mark.timeout(300)
async def test_each_page_of_a_customer_shows_the_order(page, tmp_path, capfd):  # noqa: F811
    folder = shutil.copytree(Path(__file__).parents[3] / "examples/live_orders", tmp_path / "shop")
    elsewhere = await page.context.browser.new_page()
    of_bob = await page.context.browser.new_page()
    with web_process(folder) as first, web_process(folder) as second:
        for tab, url, customer in ((page, first, "ada"), (elsewhere, second, "ada"), (of_bob, second, "bob")):
            await tab.goto(f"{url}/?customer={customer}")
            await expect(tab.get_by_role("status")).to_have_text("Live")
        await order(page, "tea")
        await order(of_bob, "jam")
        await expect(of_bob.get_by_role("listitem")).to_have_text(["jam is shipped"])
        await of_bob.close()
        await order(elsewhere, "<b>milk")
        for tab in (page, elsewhere):
            await expect(tab.get_by_role("listitem")).to_have_text(["tea is shipped", "<b>milk is shipped"])
    await expect(page.get_by_role("status")).to_have_text("Connecting")
    log = capfd.readouterr().err
    assert log.count("Application shutdown complete") == 2
    assert "Traceback" not in log
