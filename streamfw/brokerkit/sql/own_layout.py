"""The layout of a service's table. The async functions are work; see `database`."""

from __future__ import annotations

from collections.abc import Mapping

from streamfw.brokerkit.own_tables.decoding import RowBodies
from streamfw.brokerkit.own_tables.facts import TableFacts
from streamfw.brokerkit.own_tables.filling import fresh_values, new_values
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.publishing import rejected, values_of
from streamfw.brokerkit.own_tables.rules import body_columns
from streamfw.codec.row_types import ANY, Wanted
from streamfw.message import Outgoing

from .database import SECOND, Dialect, Session, Work
from .layout import Layout
from .own_columns import OwnColumn


class OwnLayout(Layout):
    """See `Layout`. `body`: the columns that make up a message, with the classes that its handler wants.

    `dead` selects the rows that are marked as dead, and takes `values`. `unleased`: the values by role
    of a row without a lease. `read_again`: reads and checks a subscriber's layout after a migration.
    """

    columns: Mapping[str, OwnColumn]
    roles: Mapping[str, OwnColumn]
    read_again: Work[OwnLayout]

    def __init__(
        self, dialect: Dialect, table: QueueTable, sql: str, columns: Mapping[str, OwnColumn], facts: TableFacts
    ) -> None:
        super().__init__(dialect, table, sql, columns, table.name)
        self.facts = facts
        self.decoder: RowBodies | None = None
        self.body: Mapping[str, Wanted] = dict.fromkeys(columns, ANY)
        self._new = new_values(table, facts)
        lease = {role: one for role, one in fresh_values(table, facts).items() if role in ("leased_until", "token")}
        self.unleased = {role: self.roles[role].value(role, one, 0) for role, one in lease.items()}
        marked = f"not ({self.roles['dead'].unset})" if table.dead else "1 = 0"
        if (status := self.roles.get("status")) is not None:
            has = {state: f"{status.sql} = {status.literal(value)}" for state, value in table.statuses.items()}
            self.mine += f" and {has.pop('pending')}"
            self.unfinished += "".join([f" and ({ended}) is not true" for ended in has.values()])
            marked = marked if table.dead else has.get("dead", marked)
        where = f" and (\n{dialect.verbatim(table.where)}\n)" if table.where else ""
        self.nullable_ids = [columns[name].sql for name in table.ids if columns[name].nullable]
        self.pending = self.mine + where
        self.wanted = self.pending + "".join([f" and {column} is not null" for column in self.nullable_ids])
        # The service's own statement may have taken them out of the filter.
        self.dead = f"{self.scope} and {marked}{'' if table.on_dead else where}"
        self.order = self.order_for(ordered=False)

    def order_for(self, ordered: bool) -> str:
        """Return the order of claims. `ordered`: by key, where a due time must not move a row."""
        due = [] if ordered or "due" not in self.roles else [self.roles["due"].sorting]
        priority = [self.roles["priority"].sql] if "priority" in self.roles else []
        return ", ".join([*priority, *due, *self.sequence])

    def joined(self, where: str) -> tuple[str, str]:
        """Return the beginning of a statement with the service's query for some rows, and that query as a relation."""
        query = self.dialect.verbatim(self.table.query or "").strip().rstrip(";")
        return f"with claimed as (select * from {self.sql} where {where})", f"(\n{query}\n) joined"

    async def choose_body(self, session: Session, ordered: bool, decoder: RowBodies | None) -> list[str]:
        """Prepare this layout for one subscriber. Return the mistakes of its handler's type and of the query."""
        names = list(self.columns)
        if self.table.query is not None:  # a session tells the names only with a row
            claimed, joined = self.joined("1 = 0")
            sql = f"{claimed} select joined.* from (select 1) one left join {joined} on 1 = 0"
            names = list((await session.named(sql))[0])
        taken, mistakes = body_columns(self.table, names, decoder)
        self.body = {name: decoder.wanted(name) if decoder else ANY for name in taken}
        self.order = self.order_for(ordered)
        self.decoder = decoder
        return mistakes

    def blame(self, error: Exception) -> str | None:
        """Return the reason if one row may have caused an error of a session. The transaction goes on."""
        return self.dialect.refusal(error)

    def fresh(self, now: int) -> dict[str, object]:
        """Return the values by column that make a row new again."""
        values = fresh_values(self.table, self.facts)
        return {self.table.roles[role]: self.roles[role].value(role, one, now) for role, one in values.items()}

    def new_row(self, message: Outgoing, now: int) -> dict[str, object]:
        """Return the values by column for a published message. Raises `Rejected`."""
        table = self.table
        roles = self.roles
        row = {roles[role].facts.name: roles[role].value(role, one, now) for role, one in self._new.items()}
        for name, value in values_of(table, message, self.facts.columns).items():
            try:
                row[name] = self.columns[name].taken(value)
            except (ValueError, OverflowError) as error:
                raise rejected(table, message, f"column {name!r} cannot take its value: {error}") from None
        if table.due is not None and message.delay:
            row[table.due] = roles["due"].after(now, message.delay * SECOND)
        for column in [self.facts.columns[name] for name in table.ids if name not in row]:
            if column.nullable and not (column.has_default or column.generated):
                raise rejected(table, message, f"its id {column.name!r} would be null: publish it, or add a default")
        return row
