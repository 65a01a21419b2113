"""Chromium judges the pages of tasks in Django's admin."""

import asyncio

import pytest
from playwright.async_api import expect

from tests.features.dashboard.test_browser import page
from tests.helpers import eventually
from tests.services._homes import free_port

from .test_admin import FILL, HOSTILE, with_admin

__all__ = ["page"]


async def the_list_is_legible(page):
    await page.set_viewport_size({"width": 1400, "height": 800})
    await page.wait_for_load_state()
    name = page.locator("#result_list tbody th a").first
    await name.evaluate("link => link.textContent = 'shop.billing.tasks.send_reminders_of_overdue_invoices'")
    assert await page.locator(".results").evaluate("box => box.scrollWidth <= box.clientWidth")
    style = "one => ['color', 'backgroundColor', 'borderTop', 'height'].map(name => getComputedStyle(one)[name])"
    for scheme in ("dark", "light"):
        await page.emulate_media(color_scheme=scheme)
        assert await page.locator("#id_since").evaluate(style) == await page.locator("#searchbar").evaluate(style)
        failed, ready = [await page.get_by_text(one, exact=True).first.evaluate(style) for one in ("Failed", "Ready")]
        assert failed[0] != ready[0]


@pytest.mark.browser
@pytest.mark.timeout(600)
async def test_an_operator_in_a_browser(project, page):
    await asyncio.to_thread(with_admin(project).manage, "migrate", "--run-syncdb")
    await asyncio.to_thread(project.script, FILL)
    address, surprises = f"127.0.0.1:{free_port()}", []
    for event in ("dialog", "pageerror"):
        page.on(event, lambda what: surprises.append(what))
    with project.running("streamfw", "run"), project.running("runserver", "--noreload", address, log="web.log"):
        await eventually(lambda: "Quit the server" in (project.path / "web.log").read_text(), deadline=120)
        await eventually(lambda: project.sql("select 1 from streamfw_job where state = 'dead'"), deadline=120)
        await page.goto(f"http://{address}/admin/")
        await page.get_by_label("Username").fill("ann")
        await page.get_by_label("Password").fill("for tests")
        await page.keyboard.press("Enter")
        await page.get_by_role("link", name="Tasks", exact=True).click()
        await the_list_is_legible(page)
        await page.get_by_role("link", name="Failed (1)").click()
        await expect(page.locator(".paginator")).to_have_text("1 task")
        await page.locator("#result_list").get_by_role("link", name="shop.tasks.charge").click()
        await expect(page.locator("pre").last).to_contain_text(f"ValueError: {HOSTILE}")
        (project.path / "mended").touch()
        await page.get_by_role("button", name="Retry").click()
        await expect(page.locator(".messagelist")).to_have_text("1 task retried.")
        await eventually(lambda: project.sql("select 1 from streamfw_job where state = 'done'"), deadline=120)
        await page.goto(f"http://{address}/admin/streamfw/task/?name=shop.tasks.send")
        await page.get_by_label("Select all tasks").check()
        await expect(page.locator(".action-counter")).to_have_text("2 of 2 selected")
        await page.get_by_label("Action:").select_option("cancel")
        await page.get_by_role("button", name="Go", exact=True).click()
        await expect(page.locator(".messagelist")).to_have_text("2 tasks cancelled.")
        await expect(page.get_by_role("link", name="Cancelled (2)")).to_be_visible()
    assert surprises == []
