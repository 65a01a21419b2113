"""An incident in Chromium: a key is stuck, and an operator finds its messages and frees it."""

import pytest
from playwright.async_api import expect

from streamfw.dashboard import Dashboard
from streamfw.memory import MemoryBroker
from tests.helpers import eventually

from .kit import TOKEN, served
from .test_browser import HOSTILE, page  # noqa: F401 - a fixture
from .test_waiting import bank


@pytest.mark.browser
@pytest.mark.timeout(600)
async def test_a_stuck_key_is_searched_and_freed(page):  # noqa: F811
    surprises = []
    for event in ("dialog", "pageerror"):
        page.on(event, lambda what: surprises.append(what))
    async with bank(MemoryBroker(), "payments").running() as app, served(Dashboard(app, token=TOKEN)) as url:
        await app.publish("payments", "pay-0", key="anna")
        await app.publish("payments", HOSTILE, key="anna")
        for number in range(1, 60):
            await app.publish("payments", f"pay-{number}", key="anna")
        await page.goto(f"{url}/login")
        await page.get_by_label("Token").fill(TOKEN)
        await page.keyboard.press("Enter")
        await page.get_by_role("link", name="is held by a key").click()
        await page.get_by_role("link", name="anna", exact=True).click()
        await expect(page.locator("main")).to_contain_text("Found 61 messages of key anna")
        await page.get_by_role("link", name="Next").click()
        await expect(page.locator("tbody tr")).to_have_count(11)

        await page.get_by_role("searchbox").fill("onerror")
        await page.keyboard.press("Enter")
        await expect(page.locator("tbody tr")).to_have_count(1)
        await page.wait_for_load_state()  # the rows can be there before the style sheet
        await page.set_viewport_size({"width": 360, "height": 700})
        assert await page.evaluate("document.documentElement.scrollWidth") == 360
        await page.get_by_role("link", name="Delete…").click()
        await page.get_by_role("button", name="Delete").click()
        await page.get_by_role("link", name="Back").click()  # to the search
        await expect(page.locator("main")).to_contain_text("No message matches")
        await page.get_by_role("link", name="Show all").click()

        app.failing.clear()
        await page.get_by_role("button", name="Retry now").click()
        await eventually(lambda: app.handled == [f"pay-{number}" for number in range(60)])
    assert surprises == []
