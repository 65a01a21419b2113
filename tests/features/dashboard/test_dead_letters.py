"""Dead letters: their groups, and that a change takes only what its confirmation showed."""

from streamfw.contracts.administration import Administration
from streamfw.dashboard import dead_letters
from streamfw.message import NO_HEADERS, dead_letter_headers
from tests.helpers import eventually

from .kit import fail, form_of, letters_of, links_of, shop, text_of, visiting


async def ids_of(app):
    return sorted(one.message_id for one in await letters_of(app))


async def test_errors_that_differ_in_numbers_are_one_group(app, visitor):
    await fail(app, "!order 1: status 402", "!order 23: status 402", "no stock", headers={"tenant": "north"})
    page = await visitor.sees("/letters?name=orders.dead", "2 ValueError !order …: status 402", "1 ValueError no stock")
    await visitor.sees(links_of(page, "[0-9a-f]{8}")[0], "header tenant north", '"!order 1: status 402"')


async def test_errors_of_one_type_and_place_are_one_group_with_a_traceback(app, visitor):
    await fail(app, "!tea", "!coffee", "!milk", "!jam", "!jam", "no stock")
    group = "5 ValueError !tea !coffee !milk and 1 more At tests/features/dashboard/kit.py:"
    page = await visitor.sees("/letters?name=orders.dead", group, "1 ValueError no stock", "raise ValueError(order)")
    only = await visitor.sees(links_of(page, "Only these")[1], "1 of 6 dead letters")
    await visitor.sees(
        links_of(only, "[0-9a-f]{8}")[0], "place tests/features/dashboard/kit.py:", "raise ValueError(order)"
    )


async def test_one_group_is_requeued(app, visitor):
    await fail(app, "no stock", "no stock", "no card")
    app.failing.clear()
    await visitor.sign_in()
    page = await visitor.confirmation("Retry")
    assert "Retry 2 dead letters? Broker memory://" in text_of(page)
    assert "2 dead letters retried" in text_of(await visitor.submit(page, "requeue"))
    await eventually(lambda: app.handled == ["no stock", "no stock"])
    assert [one.body for one in await letters_of(app)] == [b'"no card"']
    assert "No longer there: 2 dead letters" in text_of(await visitor.submit(page, "requeue"))


async def test_letters_that_came_after_the_confirmation_stay(app, visitor):
    for name in "ab":
        await fail(app, "no stock", message_id=name)
    await visitor.sign_in()
    page = await visitor.confirmation("Delete")
    for name in "bc":
        await fail(app, "no stock", message_id=name)
    told = text_of(await visitor.submit(page, "purge"))
    assert "1 dead letter deleted" in told and "Not changed: 1 dead letter" in told
    assert await ids_of(app) == ["b", "b", "c"]


async def test_the_confirmation_shows_letters_with_the_same_id(app, visitor):
    await fail(app, "no stock", "no card", message_id="a")
    await visitor.sign_in()
    page = await visitor.confirmation("Delete")
    assert all(words in text_of(page) for words in ("Delete 2", "1 other dead letter", "no stock", "no card"))
    await visitor.submit(page, "purge")
    assert await ids_of(app) == []


async def test_a_message_that_is_no_dead_letter_stays(app, visitor):
    await fail(app, "no stock", message_id="a")
    await app.publish("orders.dead", "alive", message_id="a")
    await visitor.sign_in()
    assert "0 dead letters deleted" in text_of(await visitor.submit(await visitor.confirmation("Delete"), "purge"))
    assert await ids_of(app) == ["a", "a"]


async def test_a_form_for_another_place_or_for_nothing_changes_nothing(app, visitor):
    await fail(app, "no stock", message_id="a")
    await visitor.sign_in()
    path, values = form_of(await visitor.confirmation("Delete"), "purge")
    changes = ({"url": "redis://other"}, {"broker": "other"}, {"name": "orders"}, {"shown": ""})
    assert [(await visitor.post(path, data=values | one)).status_code for one in changes] == [409, 404, 404, 200]
    assert await ids_of(app) == ["a"]


async def bury(app, count, error="ValueError: no stock"):
    """Store letters as an older release did, without a place."""
    for number in range(count):
        headers = dead_letter_headers(NO_HEADERS, error.format("abc"[number % 3]), "ValueError", "orders", "shop", 1)
        await app.publish("orders.dead", f"tea {number}", message_id=f"id-{number}", key=f"k{number}", headers=headers)


async def test_letters_without_a_place_that_differ_in_quoted_values_are_one_group(app, visitor):
    await bury(app, 12, "ValueError: '{}'")
    await visitor.sees("/letters?name=orders.dead", "12 ValueError 'a' 'b' 'c' From orders")


async def test_letters_are_paged_searched_and_all_requeued(app, visitor):
    await bury(app, 1020)
    await visitor.sign_in()
    first = await visitor.sees("/letters?name=orders.dead", "1,020 dead letters", "Page 1 of 21", "id-49 ")
    assert "id-50 " not in text_of(first)
    last = await visitor.sees(links_of(first, "Last")[0], "Page 21 of 21", "id-1019")
    await visitor.sees(links_of(last, "id-1019")[0], '"tea 1019"')
    for page in ("0", "-1", "x", "²", "9" * 5000):
        await visitor.sees(f"/letters?name=orders.dead&page={page}", " of 21")
    await visitor.sees("/letters?name=orders.dead&q=coffee", "No dead letter matches")
    for wanted in ("ID-1017", "k1017", "tea+1017"):
        found = await visitor.sees(f"/letters?name=orders.dead&q={wanted}", "1 of 1,020 dead letters", "id-1017")
    purged = await visitor.submit(await visitor.get(links_of(found, "Delete 1")[0]), "purge")
    assert "1 dead letter deleted" in text_of(purged)
    requeued = await visitor.submit(await visitor.confirmation("Retry"), "requeue")
    assert "1,019 dead letters retried" in text_of(requeued)
    await eventually(lambda: len(app.handled) == 1019)
    assert "tea 1017" not in app.handled


async def test_more_letters_than_a_page_reads_can_be_requeued_but_not_purged(app, visitor, monkeypatch):
    monkeypatch.setattr(dead_letters, "MAX_LETTERS_READ", 2)
    await bury(app, 3)
    await visitor.sign_in()
    page = await visitor.sees("/letters?name=orders.dead", "the oldest 2 dead letters", "There are more")
    confirmation = await visitor.get(links_of(page, "Retry all")[0])
    assert (await visitor.post("/purge", data=form_of(confirmation, "requeue")[1])).status_code == 503
    assert "3 dead letters retried" in text_of(await visitor.submit(confirmation, "requeue"))


async def test_letters_of_another_app_are_named_and_a_partial_requeue_is_told(tmp_path, caplog):
    caplog.set_level("INFO", "streamfw")
    app, other = (shop(f"sqlite:///{tmp_path}/shop.db", group=group) for group in ("shop", "billing"))
    async with app.running(), visiting(app) as visitor:
        async with other.running():
            await app.publish("orders", "no card", message_id="a")

            async def both_have_failed():
                return await ids_of(app) == ["a", "a"]

            await eventually(both_have_failed)
        await Administration.of(app.connection()).withdraw("orders", "billing")
        app.failing.clear()
        await visitor.sign_in()
        page = await visitor.confirmation("Retry")
        assert "1 dead letter of groups that this app does not have: billing." in text_of(page)
        told = text_of(await visitor.submit(page, "requeue"))
        assert "1 dead letter retried" in told and "group 'billing' of 'orders' does not exist" in told
        assert "1 dead letters of 'orders.dead'" in caplog.text
