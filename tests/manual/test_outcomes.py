"""The example of docs/handlers/outcomes.md."""

from streamfw.testing import TestApp

from .blocks import ROOT, Page


async def test_each_order_ends_as_its_comment_says():
    shop = {"__name__": "shop"}
    exec(Page(ROOT / "docs/handlers/outcomes.md").file("shop.py"), shop)

    async with TestApp(shop["app"]) as tb:
        for item in ("tea", "sample", "cake", "coffee"):
            await tb.publish("orders", item)
        await tb.settle()
        assert [delivery.value for delivery in tb.assert_acked("ship")] == ["tea"]
        assert [delivery.value for delivery in tb.assert_dropped("ship")] == ["sample"]
        assert [delivery.value for delivery in tb.assert_dead_lettered("ship", reason="unknown item")] == ["cake"]
        assert [delivery.value for delivery in tb.assert_retried("ship")] == ["coffee"]

        shop["stock"]["coffee"] = 1
        await tb.advance(30)
        assert shop["stock"] == {"tea": 2, "coffee": 1}
        await tb.advance(31)
        assert shop["stock"] == {"tea": 2, "coffee": 0}
