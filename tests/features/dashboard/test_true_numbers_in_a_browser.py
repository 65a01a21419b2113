"""An operator's work on a database in Chromium, while no worker runs."""

import pytest
from playwright.async_api import expect

from streamfw.dashboard import Dashboard
from tests.features.jobs.kit import store_url

from .kit import TOKEN, fail, served, workshop
from .test_browser import page  # noqa: F401 - a fixture


@pytest.mark.browser
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_a_dead_job_is_retried_and_cancelled(page, kind, request):  # noqa: F811
    broker = store_url(kind, request)
    async with workshop(broker).running() as app:
        await fail(app, "!cog", name="parts", message_id="job1")
    dashboard = Dashboard(workshop(broker), token=TOKEN, interval=0.3)
    async with served(dashboard) as url:
        await page.goto(f"{url}/login?next=subscribers")
        await page.get_by_label("Token").fill(TOKEN)
        await page.keyboard.press("Enter")
        await expect(page.locator('td[data-label="Dead letters"]').first).to_have_text("1")

        await page.goto(f"{url}/jobs?id=job1")
        await expect(page.get_by_role("region", name="Input")).to_have_text('"!cog"')
        await page.get_by_role("link", name="Retry").click()
        await page.locator(".dialog button.primary").click()
        await expect(page.locator("h1")).to_contain_text("1 dead letter retried")
        await page.goto(url)
        await expect(page.locator("h1")).to_have_text("1 problem")

        await page.goto(f"{url}/jobs?id=job1")
        await expect(page.locator("h2 .tag")).to_have_text("waiting")
        await page.get_by_role("link", name="Cancel the job").click()
        await expect(page.locator("dl")).to_contain_text(app.broker().describe())
        await page.get_by_role("button", name="Cancel the job").click()
        await expect(page.locator("h2 .tag")).to_have_text("cancelled")
        await page.goto(url)
        await expect(page.locator("h1")).to_have_text("Nothing is wrong")
