"""The dashboard says when a broker has declared nothing."""

from streamfw_sqlite import SqliteBroker

from .kit import shop, text_of, visiting


class Undeclared(SqliteBroker):
    def exemptions_of(self, subscription):
        return None


async def brokers_page(broker):
    app = shop(broker)
    async with app.running(), visiting(app) as visitor:
        await visitor.sign_in()
        return text_of(await visitor.sees("/brokers", "default"))


async def test_the_page_of_brokers_names_unknown_guarantees(tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    assert f"The guarantees of {url} are unknown: Undeclared does not declare" in await brokers_page(Undeclared(url))
    assert "are unknown" not in await brokers_page(SqliteBroker(url))
