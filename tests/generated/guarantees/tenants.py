"""A cell whose processes subscribe a template for several tenants. The last tenant has the cell's own name."""

from collections import defaultdict
from dataclasses import dataclass
from zlib import crc32

from streamfw import Template
from streamfw.administration import Administration
from streamfw.app.templates import subscriptions_for
from streamfw.contracts.administration import Retrying

from .cell import Cell
from .service import Plan, Service


@dataclass(kw_only=True)
class TenantPlan(Plan):
    names: list[str]

    def service(self, ledger=None):
        """Without a ledger, the kit only asks what is promised, and that is what a plain subscriber promises."""
        return Service(self, None) if ledger is None else TenantService(self, ledger)


class TenantService(Service):
    def __init__(self, plan, ledger):
        super().__init__(plan, ledger, lifespan=self._subscribe_all)

    def subscribe(self, source, group, **options):
        super().subscribe(Template(source[0] + "{tenant}"), group, **options)

    async def _subscribe_all(self):
        for name in self._plan.names:
            for template in self.app.build().templates:
                await self.app.subscribe(template.declaration.handler, tenant=name[1:])
        yield


class TenantCell(Cell):
    """With `spreads`, each key belongs to one of the tenants. Otherwise all others are idle."""

    def __init__(self, name, site, fork, tenants=3, spreads=True):
        super().__init__(name, site, fork)
        self.names = [*(f"{site.name}-{number}" for number in range(1, tenants)), site.name]
        self._used = self.names if spreads else [site.name]
        self.proves_exceptions = not spreads  # several queues may do better than one

    def plan(self, **options):
        return TenantPlan(**vars(super().plan(**options)), names=self.names)

    async def publish(self, *items, **options):
        by_name = defaultdict(list)
        for item in items:
            by_name[self._used[crc32(item.key.encode()) % len(self._used)]].append(item)
        for name, some in by_name.items():
            await super().publish(*some, **{"name": name, **options})
        return items

    async def letters(self):
        found = {}
        for name in self._used:
            stored = await Administration.of(self.client.connection()).dead_letters(f"{name}.dead")
            found |= {self.item_of(letter.body): letter for letter in await stored.list()}
        return found

    async def stored_errors(self):
        connection = self.client.connection()
        if not isinstance(connection, Retrying):
            return []
        built = TenantService(self.plan(), None).app.build()
        (subscription,) = subscriptions_for(built, "default", self.site.name)
        return [retry.error for retry in await Retrying.of(connection).retries(subscription)]
