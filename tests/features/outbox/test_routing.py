"""Which relay gets the rows of an outbox that several apps share."""

import math

import pytest
from msgspec.structs import replace

from streamfw.errors import BrokerUnavailable
from streamfw.outbox.outbox import SORTED_HEADER
from streamfw.outbox.ownership import Origin, alias_mistakes, owners_of, skip_from_time
from streamfw.outbox.relay_results import SEND_HERE, MoveStep
from streamfw.outbox.routing import RowRouter, is_duplicate
from tests.virtual_time import in_virtual_time

from .rig import BANK, COMMON, OUTAGE, SHOP, Store, ids, origin, queue, rows

WIDER = replace(SHOP, target="kafka://a,c")
FORMER = replace(SHOP, target="kafka://old", alive=False)
GONE = replace(BANK, alive=False)
WEB = replace(SHOP, app="web", group="web", since=5.0)
NO_RELAY = replace(SHOP, target="", alive=False)


@pytest.mark.parametrize(
    ("of", "relays", "places"),
    [
        (Origin("web", "kafka://a"), [SHOP, BANK, WIDER], [0, 2]),
        (Origin("web", "kafka://x"), [SHOP, replace(BANK, aliases=["web"])], [1]),
        (Origin("web", "kafka://x"), [SHOP, replace(BANK, aliases=["kafka://x"])], [1]),
        (Origin("shop", "kafka://x"), [SHOP], []),
        (Origin("shop", "kafka://x", relays=False), [SHOP, BANK, FORMER], [0]),
        (Origin("default", "kafka://x", relays=False), [replace(SHOP, app="default")], []),
        (Origin("shop", ""), [BANK, FORMER, NO_RELAY], [1]),
        (Origin("cron", ""), [SHOP, BANK], []),
        (Origin("cron", "", "web"), [BANK, WEB], [1]),
        (Origin("cron", "", "other"), [SHOP, WIDER], [0, 1]),
    ],
)
def test_the_owners_of_a_row(of, relays, places):
    assert owners_of(of, relays) == [relays[place] for place in places]


@pytest.mark.parametrize(
    ("reader", "of", "owners", "since"),
    [
        (SHOP, origin(WEB), [SHOP, WEB], 5),
        (SHOP, origin(WEB), [SHOP, replace(WEB, alive=False)], 5),
        (SHOP, Origin("cron", "", "web", relays=False), [SHOP, WEB], 5),
        (SHOP, origin(WEB), [replace(WEB, since=None)], math.inf),
        (SHOP, origin(WEB), [replace(WEB, emit=True)], math.inf),
        (FORMER, origin(WEB), [replace(WEB, app="shop")], 5),
        (BANK, origin(SHOP), [WEB], 5),
        (replace(BANK, emit=True), origin(SHOP), [], math.inf),
        (replace(BANK, emit=True), origin(WEB), [], 0),
    ],
)
def test_from_when_a_row_is_left_to_another_group(reader, of, owners, since):
    assert skip_from_time(reader, of, owners) == since


@pytest.mark.parametrize("aliases", ["web", [""], ["web", 1], ["nothing://known"]])
def test_a_wrong_alias_is_named(aliases):
    assert len(list(alias_mistakes(aliases))) == 1


@pytest.mark.parametrize(("target", "alias"), [("kafka://a", "kafka://a"), ("", "web"), ("memory:///web", "web")])
def test_the_advice_names_an_alias_that_works(target, alias):
    advice = Origin("web", target).describe_stranded("Tracked")
    assert advice.endswith(f"Tracked(.., aliases=['{alias}']) or the setting outbox_aliases")


@in_virtual_time
async def test_no_row_overtakes_one_that_waits():
    store = Store(BANK, WIDER)
    sharing = RowRouter(store, COMMON, SHOP)
    batch = [*rows("ak1"), *rows("ak2", BANK), *rows("aj3", None), *rows("ak4", FORMER)]
    own, bank, wider, former = (MoveStep(queue(one)) for one in (SHOP, BANK, WIDER, FORMER))
    assert await sharing.route(batch) == [SEND_HERE, bank, SEND_HERE, former]
    store.put(own.queue, rows("ak0"))
    assert await sharing.route(batch) == [own, bank, own, former]
    store.put(wider.queue, rows("ax0"))
    assert await sharing.route(batch) == [own, bank, wider, former]


@pytest.mark.parametrize(("stand_in", "announced"), [(SHOP, []), (WIDER, [0])])
@in_virtual_time
async def test_a_relay_that_stands_back_hands_over_and_adopts_nothing(stand_in, announced):
    store = Store(BANK, WIDER, SHOP, replace(FORMER, target="kafka://a,z"))
    sharing = RowRouter(store, COMMON, SHOP)
    for _ in range(2):
        await sharing.use_substitute(queue(stand_in))
        await sharing.announce()
    assert store.announced == announced
    store.put(f"{COMMON}.to-x", rows("ak0"))
    assert await sharing.route([*rows("ak1"), *rows("ak2", BANK)]) == [MoveStep(queue(stand_in)), MoveStep(queue(BANK))]
    assert sharing.possible_substitutes() == [queue(SHOP), queue(WIDER)]


@pytest.mark.parametrize(
    ("me", "others", "of", "expected"),
    [
        (SHOP, [], origin(WIDER), "adopted"),
        (SHOP, [WIDER], origin(WIDER), "left"),
        (SHOP, [BANK], Origin("bank", "kafka://b,c"), "left"),
        (SHOP, [GONE], origin(BANK), "logged"),
        (SHOP, [GONE], Origin("cron", "kafka://b,c", relays=False), "logged"),
        (SHOP, [], origin(BANK), "logged"),
        (SHOP, [], origin(FORMER), "unhealthy"),
        (SHOP, [], Origin("default", "kafka://b"), "unhealthy"),
        (SHOP, [], Origin("cron", "kafka://b", relays=False), "unhealthy"),
        (SHOP, [BANK], Origin("cron", ""), "unhealthy"),
        (NO_RELAY, [FORMER], origin(FORMER), "unhealthy"),
        (NO_RELAY, [], origin(FORMER), "logged"),
    ],
)
@in_virtual_time
async def test_rows_in_the_queues_of_another_address(me, others, of, expected, caplog):
    store = Store(*others)
    store.put(f"{COMMON}.to-x", rows("ak0", None))
    store.put(queue(of), rows("ak1", of))
    store.put(f"{queue(of)}.held", rows("ak2", of))
    sharing = RowRouter(store, COMMON, me)
    await sharing.snapshot()
    assert ids(store.waiting(sharing.queue)) == ("ak1 ak2" if expected == "adopted" else "")
    assert sharing.stray_origins == ([of] if expected in ("logged", "unhealthy") else [])
    assert ("no running app sends them" in caplog.text) == bool(sharing.stray_origins)
    assert sharing.stranded_report == (of.describe_stranded("Outbox") if expected == "unhealthy" else None)
    store.rows.clear()
    await sharing.adopt()
    assert (sharing.stray_origins, sharing.stranded_report) == ([], None)


@in_virtual_time
async def test_held_rows_of_a_former_address_stay_where_they_are():
    store = Store(replace(WIDER, alive=False), BANK)
    for relay in WIDER, BANK:
        store.put(f"{queue(relay)}.held", rows("ak1", relay))
    assert (await RowRouter(store, COMMON, SHOP).snapshot()).set_aside_queues == [f"{queue(WIDER)}.held"]


@pytest.mark.parametrize(
    ("is_left", "is_accepted", "places"), [(False, False, [2, 4]), (True, False, [0, 2, 4]), (False, True, [0, 2, 4])]
)
@in_virtual_time
async def test_the_rows_that_follow_a_held_one(is_left, is_accepted, places):
    store = Store()
    sharing = RowRouter(store, COMMON, SHOP)
    batch = rows("bk1 a-2 ak3 aj4 ak5")
    held = sharing.set_aside_queue(batch[2], is_left)
    store.put(held, rows("ak0 a-0"))
    expected = {place: sharing.set_aside_queue(batch[place], is_left or is_accepted) for place in places}
    assert await sharing.find_rows_behind_set_aside(batch, [held], [held] * is_accepted) == expected


@in_virtual_time
async def test_rows_are_handed_over_in_the_order_of_their_keys_or_not_at_all():
    store = Store()
    sharing = RowRouter(store, COMMON, SHOP)
    moves = [(row, row.message_id[0]) for row in rows("ck1 ck2 bk3 ak4 b-5 a-6")]
    store.publish.side_effect = [[None, OUTAGE]]
    with pytest.raises(BrokerUnavailable, match="outage"):
        await sharing.hand_over(moves)
    store.publish.side_effect = None
    await sharing.hand_over(moves)
    assert ids(store.rows.values()) == "a-6 b-5 ck1 ck2 bk3 ak4"


@pytest.mark.parametrize(
    ("me", "of", "since", "expected"),
    [
        (BANK, WEB, 999, True),
        (BANK, WEB, 1001, False),
        (BANK, None, 999, False),
        (replace(BANK, group="web"), WEB, 999, False),
        (replace(BANK, emit=True), WEB, 999, False),
        (SHOP, WEB, 999, False),
    ],
)
@in_virtual_time
async def test_a_row_without_a_known_relay_is_judged_later(me, of, since, expected):
    store = Store()
    await RowRouter(store, COMMON, me).hand_over([(row, "later") for row in rows("ak1", of)])
    (row,) = store.waiting("later")
    relays = [replace(WEB, since=since)]
    assert is_duplicate(row, relays) == expected
    row.raw_headers = row.headers.merged({SORTED_HEADER: "damaged"})
    assert not is_duplicate(row, relays)
