"""Seeded tables with what only Postgres has: its types, partitions, schemas, triggers and policies."""

import random

from tests.faults import wal_shapes

from .shapes import GARBLED, KEYS, ROWS, STRANGER, Shape, quoted

PRELUDE = f"""{wal_shapes.PRELUDE};
create schema "Their ""Own"" $1"; create domain moment as timestamptz(1);
create domain tries as int2 check (value >= 0);
create table parent (id int primary key); insert into parent values (1);
grant usage on schema "Their ""Own"" $1", streamfw to public;
grant select, insert, update, delete on all tables in schema public, streamfw to public;
grant usage on all sequences in schema public, streamfw to public;
create function touch() returns trigger language plpgsql as 'begin new.touched = clock_timestamp(); return new; end';
create function audit() returns trigger language plpgsql as
  'begin insert into audit values (tg_op); return null; end'"""

_IDS = {**wal_shapes.KEYS, "timestamp(0)": "timestamp '2020-01-01' + g * interval '1 day'", "numeric(9,2)": "g / 4.0"}
_GROWING = {"int2": "g", "bigint": "g", "positive": "g", "timestamptz": "to_timestamp(g)"}
_TIMES = ["timestamptz", "timestamptz(0)", "timestamp", "timestamp(0)", "timestamp(3)", "moment"]
_PAST = [f"{kind} not null default '{time}'" for kind in _TIMES[:3] for time in ("2001-01-01", "-infinity")]
_ENDS = [*_TIMES, "bool", "bool not null default false"]
_ROLES = {  # the definitions of a column, and its value
    "leased_until": (_TIMES + _PAST[::2], None),
    "token": (["bigint", "uuid", "text", "varchar(19)", "citext", "bigint not null default 0"], None),
    "queue": (["text", "citext", "varchar(9)", "mood"], f"case g when {STRANGER} then 'sad' else 'ok' end"),
    "attempts": (["int not null default 0", "int2", "bigint default 0", "tries"], None),
    "due": (_TIMES + _PAST, None),
    "priority": (["int2", "int", "bigint", "positive"], "nullif(g % 4, 0)"),
    "key": (["text", "int", "uuid", "citext", "char(40)", "numeric", "bytea"], ""),
    "order": (["int", "numeric", "float8"], "g"),
    "headers": (["jsonb", "json", "text", "bytea"], """case when g % 2 = 0 then '{"a": "b"}' end"""),
    "payload": (["jsonb", "json", "text", "bytea", "citext"], "json_build_object('g', g, 'n', n::json)::text"),
    "message_id": (["uuid", "text"], "md5(g::text)"),
    "created": (_TIMES, "now()"),
    "done": (_ENDS, None),
    "dead": (_ENDS, None),
    "error": (["text", "varchar(10)", "citext", "text not null default ''"], None),
}
_KEY_VALUES = {  # equal values need not have the same text
    "int": f"g % {KEYS}",
    "numeric": f"round(g % {KEYS}, g % 3)",
    "citext": f"case when g % 3 = 0 then 'K' else 'k' end || g % {KEYS}",
}
_TRIGGERS = {
    "touch": "trigger touch before update on {} for each row execute function touch()",
    "audit": "trigger audit after update or delete on {} for each row execute function audit()",
    "statement": "trigger whole after update on {} referencing new table as rows execute function audit()",
    "deferred": "constraint trigger late after update or delete on {} initially deferred for each row "
    "execute function audit()",
    "quiet": "trigger z before update on {} for each row execute function suppress_redundant_updates_trigger()",
}
_POLICIES = {"open": "using (true)", "hiding": "using (g > 3)", "reading": "for select using (true)"}


class PostgresShape(Shape):
    """See `Shape`."""

    def __init__(self, seed, db):
        self.db, self.random = db, random.Random(seed)
        self.form, chance = db.forms[seed % 3], self.random
        self._choose_subscriber()
        schema = chance.choice(["public", 'Their "Own" $1'])
        name = chance.choice(["t{}", "T {}", "it's \"{}", "ü%s{{0}}:id.{}", "claimed", "order"]).format(seed)
        self.table = f"{quoted(schema)}.{quoted(name)}"
        self.given = chance.choice([self.table, name if schema == "public" else f"{schema}.{name}"])
        self._style = chance.choice(["{}", "{}", "My {}", "{}'\"; --", "{{{}}} %s $1 \\"])
        self._choose_columns()
        self.partitions = chance.choice([None, None, None, "range", "hash" if self._hashable else "range"])
        self.unique = chance.choice(
            ["primary key ({})"] * 12 + ["unique ({})", "primary key ({}) deferrable"] * 2 + [""]
        )
        self.triggers = [one for one in _TRIGGERS if chance.random() < 0.25]
        self._comparable = not any(definition.startswith("feeling") for definition, _ in self.columns.values())
        referable = self.unique.endswith(")") and self._comparable
        self.child = chance.choice([None] * 6 + ["cascade", "set null", "restrict"]) if referable else None
        self.policy = chance.choice([None] * 14 + ["open"] * 4 + ["hiding", "reading"])
        self.filtered, self.hooks = chance.random() < 0.3, chance.random() < 0.2
        self._choose_meddling()

    def _choose_columns(self):
        chance, roles = self.random, self._choose_roles(_ROLES)
        grows = self.ordered and "order" not in roles
        kind, value = chance.choice(list((_GROWING if grows else _IDS).items()))
        self.columns = {"id": (f"{kind} not null", value)}
        self._hashable = kind in wal_shapes.DIVISIBLE
        if not grows and chance.random() < 0.35:
            tenant, value = chance.choice([*wal_shapes.TENANTS.items(), *[("mood", "'ok'"), ("text", "''")] * 2])
            self.columns = {"tenant": (f"{tenant} not null", value), **self.columns}
        self.ids = list(self.columns)
        for role in sorted(roles):
            definition, value = chance.choice(_ROLES[role][0]), _ROLES[role][1]
            self.columns[role] = (
                definition,
                _KEY_VALUES.get(definition, f"md5((g % {KEYS})::text)") if value == "" else value,
            )
        self._name_columns()
        self._others = {f"v{place}": one for place, one in enumerate(chance.sample(list(wal_shapes.VALUES), 3))}

    def _value(self, role, g):
        definition, value = self.columns[role]
        return f"(select ({value})::{definition.split()[0]} from (select {g} g) s)"

    def ddl(self):
        table, c = self.table, self.c
        parts = [f"{c[role]} {definition}" for role, (definition, _) in sorted(self.columns.items())]
        parts += [f"{name} {kind}" for name, kind in self._others.items()]
        parts += ["g int, n text, changes int default 0, state text, touched timestamptz"]
        parts += ["parent int default 1 references parent, twice int generated always as (g * 2) stored"]
        sql = [f"create table {table} ({', '.join(filter(None, [*parts, self.unique.format(self.key)]))})"]
        if self.partitions:
            sql[0] += f" partition by {self.partitions} ({c['id']})"
        if self.partitions == "hash":
            sql += [
                f"create table p{n} partition of {table} for values with (modulus 2, remainder {n})" for n in (0, 1)
            ]
        elif self.partitions:
            sql += [
                f"do $do$ begin execute format('create table p0 partition of %s for values from (minvalue) to (%L)', "
                f"$f${table}$f$, {self._value('id', ROWS // 2)}); end $do$",
                f"create table p1 partition of {table} default partition by range ({c['id']})",
                "create table p2 partition of p1 default",
            ]
        if self.ordered:
            sql.append(f"create index on {table} ({c['key']})")
        sql += [f"create {_TRIGGERS[one].format(table)}" for one in self.triggers]
        if self.child:
            sql += [
                f"create table child as select {self.key} from {table}",
                f"alter table child add foreign key ({self.key}) references {table} ({self.key}) "
                f"on update cascade on delete {self.child}",
            ]
        sql.append(self._insert())
        if self.child:
            sql.append(f"insert into child select {self.key} from {table}")
        if self.policy:
            sql += [
                f"alter table {table} enable row level security",
                f"create policy p on {table} {_POLICIES[self.policy]}",
            ]
        return [*sql, f"grant select, update, delete on {table} to public"]

    def _insert(self):
        values = {
            self.c[role]: f"({value})::{definition.split()[0]}"
            for role, (definition, value) in self.columns.items()
            if value
        }
        values |= {"g": "g", "n": "n", "state": f"case g when {STRANGER} then 'foreign' else 'new' end"}
        for name, kind in self._others.items():
            texts = ", ".join("'" + text.replace("'", "''") + "'" for text in wal_shapes.VALUES[kind])
            values[name] = f"((array[{texts}])[g % {len(wal_shapes.VALUES[kind]) + 1}])::{kind}"
        rows = (
            f"generate_series({STRANGER if self.has_stranger else 1}, {ROWS}) g, "
            f"lateral (select case g when {GARBLED} then '[]' else '1' end) s (n) order by md5(g::text)"
        )
        return f"insert into {self.table} ({', '.join(values)}) select {', '.join(values.values())} from {rows}"

    @property
    def refusals(self):
        """See `Shape.refusals`."""
        return super().refusals or ["id= is refused: operator does not exist"] * (not self._comparable)
