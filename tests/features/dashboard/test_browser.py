"""The dashboard in Chromium. One test, because a browser is expensive to start."""

import asyncio
import shutil
from contextlib import suppress

import pytest
from playwright.async_api import async_playwright, expect

from streamfw import App, every
from streamfw.dashboard import Dashboard
from streamfw.memory import MemoryBroker
from tests.helpers import eventually

from .kit import TOKEN, fail, served, shop, with_jobs, workshop

HOSTILE = """<img src=x onerror="alert(1)"><script>alert(2)</script>"'&amp;{{7*7}}"""
QUIET = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"]
PATIENCE = 90_000  # milliseconds


@pytest.fixture
async def page():
    path = shutil.which("chromium")
    assert path, "the tests of the dashboard need Debian's package chromium, which `make browser` installs"
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=path, args=QUIET)
        made = await browser.new_page()
        made.set_default_timeout(PATIENCE)
        expect.set_options(timeout=PATIENCE)
        yield made
        await browser.close()


@pytest.mark.browser
@pytest.mark.timeout(600)
async def test_an_operator_in_a_browser(page):
    name = f"orders/{HOSTILE}"
    app = shop(MemoryBroker(), name, group=HOSTILE)
    dashboard, surprises, requests = Dashboard(app, token=TOKEN, interval=0.3), [], []
    for event in ("dialog", "pageerror"):
        page.on(event, lambda what: surprises.append(what))
    page.on("console", lambda line: "Content Security Policy" in line.text and surprises.append(line.text))
    page.on("request", lambda request: requests.append(request.url))
    async with app.running():
        async with served(dashboard) as url:
            await page.goto(f"{url}/login?token={TOKEN}")
            await expect(page).to_have_url(f"{url}/")
            await the_page_follows_and_keeps_its_focus(page, app, name)
            await the_pointer_shows_values_in_all_charts(page)
            await hostile_text_stays_text(page)
            await a_letter_is_requeued_by_keyboard(page, app)
            await pages_fit_a_phone_and_follow_its_colours(page, url)
        await expect(page.get_by_role("alert")).to_contain_text("The dashboard does not answer")
    assert all(one.startswith(f"{url}/") for one in requests)
    await a_double_click_runs_a_schedule_once(page)
    await an_error_leads_back(page)
    await a_job_is_found_and_cancelled(page)
    assert surprises == []


async def a_double_click_runs_a_schedule_once(page):
    runs, posts, both_have_arrived = [], [], asyncio.Event()

    @every(days=1)
    async def remind() -> None:
        runs.append(1)

    async def slow_link(scope, receive, send):
        async def send_late(message):
            await both_have_arrived.wait()
            await send(message)

        if scope.get("path") != "/fire":
            return await dashboard(scope, receive, send)
        posts.append(scope)
        if len(posts) == 2:
            both_have_arrived.set()
        return await dashboard(scope, receive, send_late)

    app = App(remind, broker="memory://")
    dashboard = Dashboard(app, token=TOKEN, interval=0.3)
    async with app.running(), served(slow_link) as url:
        await page.goto(f"{url}/login?token={TOKEN}&next=schedules")
        await page.get_by_role("link", name="Run now").click()
        button = page.get_by_role("button", name="Run now")
        await button.wait_for()
        await page.wait_for_load_state()  # its styles move the button
        box = await button.bounding_box()
        await page.mouse.click(box["x"] + 5, box["y"] + 5)
        await eventually(lambda: runs)
        async with asyncio.timeout(PATIENCE / 1000):
            while not both_have_arrived.is_set():  # a click on a page that is being left can get lost
                await page.mouse.click(box["x"] + 5, box["y"] + 5)
                with suppress(TimeoutError):
                    await asyncio.wait_for(both_have_arrived.wait(), 3)
        await expect(page.locator("h1")).to_have_text("Schedules")
        await eventually(lambda: app.snapshot().subscribers[0].diagnosis.state == "idle")
    assert (len(posts), runs) == (2, [1])


async def an_error_leads_back(page):
    async with shop(MemoryBroker()).running() as app, served(Dashboard(app, token=TOKEN)) as url:
        await page.goto(f"{url}/login?token={TOKEN}&next=subscribers")
        button = page.get_by_role("button", name="Pause")
        await expect(button).to_be_visible()
        await page.get_by_role("button", name="Freeze").click()
        await page.context.clear_cookies()
        await button.click()
        await page.get_by_role("link", name="Back").click()
        await page.get_by_label("Token").fill(TOKEN)
        await page.keyboard.press("Enter")
        await expect(page).to_have_url(f"{url}/subscribers")
        await expect(button).to_be_visible()


async def a_job_is_found_and_cancelled(page):
    async with workshop(MemoryBroker()).running() as app, served(Dashboard(app, token=TOKEN, interval=0.3)) as url:
        ids = await with_jobs(app)
        await page.goto(f"{url}/login?next=jobs")
        await page.get_by_label("Token").fill(TOKEN)
        await page.keyboard.press("Enter")
        for id in (ids["set"], await app.publish("parts", "hold", message_id=HOSTILE)):
            await page.get_by_role("searchbox").fill(id)
            await page.keyboard.press("Enter")
            await expect(page.locator("h2").first).to_contain_text(id)
            await page.wait_for_load_state()
            assert await page.evaluate("document.documentElement.scrollWidth") == 360
        await page.get_by_role("link", name="Cancel the job").click()
        await page.get_by_role("button", name="Cancel the job").click()  # the question
        await expect(page.locator("h2 .tag")).to_have_text("cancelled")
        await page.goto(f"{url}/jobs?state=running")
        id = await app.publish("parts", "hold")
        await page.get_by_role("link", name=id).click()  # the list follows
        await expect(page.locator("dl")).to_contain_text("half")
        await app.jobs.cancel(id)
        await expect(page.locator("h2 .tag")).to_have_text("cancelled")  # and so does the page of a job
        await expect(page.get_by_role("button", name="Freeze")).to_be_hidden()
        await a_selection_stays_and_is_cancelled(page, app, url)


async def a_selection_stays_and_is_cancelled(page, app, url):
    chosen = await app.publish("parts", "later", delay=3600, message_id=f"{HOSTILE} 2")
    await page.goto(f"{url}/jobs?state=waiting")
    await page.get_by_label(f"Select {chosen}").check()
    newer = await app.publish("parts", "later", delay=3600)
    await page.evaluate("refresh()")  # it would move the newer job into the ticked row
    assert await page.evaluate("document.documentElement.scrollWidth") == 360
    await page.get_by_role("button", name="Cancel selected").click()
    assert await page.locator("main img, main script").count() == 0
    await page.get_by_role("button", name="Cancel 1 job").click()
    await expect(page.locator("h1")).to_have_text("1 job cancelled")
    assert [(await app.jobs.get(id)).state for id in (chosen, newer)] == ["cancelled", "waiting"]
    await page.set_viewport_size({"width": 1200, "height": 740})
    await page.goto(f"{url}/jobs?state=waiting")
    await page.get_by_label("Select all jobs").check()
    await page.get_by_role("button", name="Cancel selected").click()
    await expect(page.locator("h1")).to_have_text("Cancel 2 jobs?")


async def the_page_follows_and_keeps_its_focus(page, app, name):
    await expect(page.locator("h1")).to_have_text("Nothing is wrong")
    await page.get_by_role("searchbox").fill("half a wor")
    line = page.locator(".chart .line").first
    await expect(line).not_to_have_attribute("d", await line.get_attribute("d"))
    app.failing.add(HOSTILE)
    await fail(app, HOSTILE, name=name, message_id=HOSTILE, key=HOSTILE, headers={"<b>note": f"\x1b\u202e{HOSTILE}"})
    await expect(page.locator("h1")).to_have_text("1 problem")
    await expect(page.get_by_role("searchbox")).to_be_focused()
    await expect(page.get_by_role("searchbox")).to_have_value("half a wor")


async def the_pointer_shows_values_in_all_charts(page):
    await page.locator(".plot").first.hover()
    await expect(page.locator(".plot output:visible")).to_have_count(3)
    await expect(page.locator(".plot output").last).to_contain_text("/s failed")
    await page.locator("h1").hover()
    await expect(page.locator(".plot output:visible")).to_have_count(0)


async def hostile_text_stays_text(page):
    for link in (f"1 dead letter in orders/{HOSTILE}.dead", HOSTILE):
        assert await page.locator("main img, main script").count() == 0
        await page.locator("main").get_by_role("link", name=link, exact=True).click()
    await expect(page.locator("h1")).to_have_text(HOSTILE)
    await expect(page.locator("dl")).to_contain_text(f"header <b>note\\x1b\\u202e{HOSTILE}")
    await expect(page.locator("pre")).to_contain_text("<script>alert(2)</script>")
    assert await page.locator("main img, main script, main b").count() == 0


async def press(page, label):
    """Reach a control with the tab key, and press it."""
    await expect(page.get_by_text(label).last).to_be_visible()
    for _ in range(30):
        await page.keyboard.press("Tab")
        if (await page.evaluate("document.activeElement.textContent")).strip() == label:
            async with page.expect_navigation():
                return await page.keyboard.press("Enter")
    pytest.fail(f"the keyboard does not reach {label}")


async def a_letter_is_requeued_by_keyboard(page, app):
    app.failing.clear()
    await press(page, "Retry…")
    await expect(page.locator("dl")).to_contain_text("memory://")
    await press(page, "Retry")
    await expect(page.locator("h1")).to_have_text("1 dead letter retried")
    await eventually(lambda: app.handled == [HOSTILE])


async def pages_fit_a_phone_and_follow_its_colours(page, url):
    await page.set_viewport_size({"width": 360, "height": 740})
    for path in ("subscribers", "service", "brokers", ""):
        await page.goto(f"{url}/{path}")
        assert await page.evaluate("document.documentElement.scrollWidth") == 360
        assert await page.locator("main img, main script").count() == 0
    queues, charts = [await page.locator(one).bounding_box() for one in ("table", "#charts")]
    assert queues["y"] < charts["y"]
    for scheme, colour in (("light", "rgb(244, 246, 249)"), ("dark", "rgb(15, 19, 26)")):
        await page.emulate_media(color_scheme=scheme)
        await expect(page.locator("body")).to_have_css("background-color", colour)
