"""Seeded tables of many shapes, and statements that change them."""

import random

PRELUDE = """
create extension citext; create extension hstore; create extension ltree; create extension cube;
create type address as (street text, number int); create type mood as enum ('sad', 'ok', 'a "b"');
create domain mail as citext; create domain positive as int check (value > 0); create domain feeling as mood"""
_MIXED = "(case when g % 2 = 0 then upper(md5(g::text)) else md5(g::text) end)"
LARGE = "(select string_agg(md5((g * 1000 + i)::text), '') from generate_series(1, {}) i)"
# A different value for each number g.
KEYS = {
    "int": "g * 7919 % 10007 - 5000",
    "bigint": "9223372036854775807 - g",
    "text": _MIXED,
    "varchar": LARGE.format(80),  # 2,560 bytes, stored out of line
    "uuid": "md5(g::text)",
    "numeric": "g / 7.0",
    "float8": "g / 3.0",
    "char(40)": _MIXED,
    "citext": _MIXED,
    "mail": _MIXED,
    "positive": "g",
    "ltree": "'a.' || g % 3 || '.' || g",
    "bytea": "decode(md5(g::text), 'hex')",
    "timestamptz": "to_timestamp(g * 1000.001)",
    "date": "date '0001-01-20' - g",
    "inet": "inet '10.0.0.0' + g",
    "bit(16)": "g",
    "int[]": "array[g % 3, g]",
    "address": "row(g::text, null)",
    "jsonb": "jsonb_build_object('a', g)",
}
DIVISIBLE = ("int", "bigint", "text", "varchar", "uuid", "numeric", "float8", "char(40)", "inet")
TENANTS = {"int": "g % 3", "citext": "(array['a', 'B', 'c'])[g % 3 + 1]", "feeling": "'ok'", "bool": "g % 2 = 0"}
_DAYS = ["infinity", "-infinity", "0044-03-15 BC", "20245-01-01", "9999-12-31"]
VALUES = {
    "smallint": ["-32768", "32767"],
    "int": ["-2147483648", "2147483647"],
    "bigint": ["-9223372036854775808", "9223372036854775807"],
    "numeric": ["NaN", "Infinity", "1e1000", "-1e-1000"],
    "numeric(20,2)": ["9007199254740993", "-0.01"],
    "float4": ["NaN", "-Infinity", "1e-45", "3.4028235e38"],
    "float8": ["-0", "Infinity", "5e-324", "1.7976931348623157e308"],
    "money": ["-92233720368547758.08", "0"],
    "bool": ["t", "f"],
    "text": ["", "\\N", "a\tb\n'\"", "\U0001f600"],
    "char(5)": ["", "a"],
    '"char"': ["", "x"],
    "name": ["", "n" * 63],
    "bytea": ["", "\\x00ff"],
    "date": _DAYS,
    "timestamp(3)": _DAYS,
    "timestamptz": [*_DAYS, "2020-01-01 00:00:00.000001+14"],
    "time": ["24:00", "00:00:00.000001"],
    "timetz": ["24:00-15:59", "12:00+05:30:15"],
    "interval": ["178000000 years", "-1 mon 1 day -0.000001 s", "0"],
    "uuid": ["f" * 32],
    "json": ['"\\ud83d"', ' {"a":1, "a":2} ', "null"],
    "jsonb": ["1e5000", "1.123456789012345678", "null", "{}"],
    "jsonpath": ["$.a[*] ? (@ > 1)"],
    "bit(3)": ["101"],
    "varbit": ["", "1" * 70],
    "inet": ["::1", "10.0.0.1/8"],
    "cidr": ["0.0.0.0/0"],
    "macaddr": ["ff:ff:ff:ff:ff:ff"],
    "macaddr8": ["ff:ff:ff:ff:ff:ff:ff:ff"],
    "point": ["(NaN,Infinity)", "(1,2)"],
    "line": ["{1,2,3}"],
    "lseg": ["[(0,0),(1,1)]"],
    "box": ["(1,1),(0,0)"],
    "box[]": ["{(1,1),(0,0);(2,2),(1,1)}"],
    "path": ["[(0,0),(1,1)]"],
    "polygon": ["((0,0),(1,1),(1,0))"],
    "circle": ["<(0,0),0>"],
    "tsvector": ["", "a:1A b"],
    "tsquery": ["a & !b"],
    "int4range": ["empty", "(,)"],
    "tstzrange": ["[-infinity,infinity]"],
    "nummultirange": ["{}", "{[1,2),[3,)}"],
    "oid": ["4294967295"],
    "regtype": ["mood", "int"],
    "pg_lsn": ["FFFFFFFF/FFFFFFFF"],
    "xid8": ["18446744073709551615"],
    "tid": ["(0,0)"],
    "int2vector": ["", "1 2"],
    "int[]": ["{}", "{{1,NULL},{3,4}}", "[-1:0]={1,2}"],
    "text[]": ['{"NULL",NULL,"","a,\\"b"}'],
    "date[]": ["{infinity}"],
    "address": ['("Main St",)', "(,)"],
    "address[]": ['{"(,)",NULL}'],
    "mood": ['a "b"'],
    "positive": ["1"],
    "citext": ["Ab"],
    "hstore": ["", "a=>NULL"],
    "ltree": ["", "a.b"],
    "cube": ["(1,2),(3,4)"],
}
ROWS = 48


class Shape:
    """One table. Its column ``g`` names a row for the statements."""

    def __init__(self, seed, version):
        self.random = chance = random.Random(seed)
        self.version, self.name = version, chance.choice(["t{}", "T {}", "it's \"{}"]).format(seed)
        self.table = '"' + self.name.replace('"', '""') + '"'
        self.shards = chance.choice([1, 1, 1, 2])
        kind = chance.choice(DIVISIBLE if self.shards > 1 else list(KEYS))
        self.columns = {"id": (kind, KEYS[kind])}
        if chance.random() < 0.35:
            tenant = "int" if self.shards > 1 else chance.choice(list(TENANTS))
            self.columns = {"tenant": (tenant, TENANTS[tenant]), **self.columns}
        self.key = ", ".join(self.columns)
        self.primary = chance.choice(["plain"] * 6 + ["include"] * 2 + ["deferrable", "none"])
        self.identity = chance.choice(["default"] * 6 + ["full"] * 3 + ["index", "index", "nothing"])
        self.partitioned = chance.random() < 0.3
        self.only_parent = self.partitioned and self.identity == "full" and chance.random() < 0.5
        self.generated = chance.choice([None, None, None, "stored", "stored", "virtual" if version >= 18 else None])
        if self.partitioned and self.identity == "index":
            self.identity = "default"
        if self.primary == "none":
            self.shards = 1
        self.columns |= {"g": ("int", "g"), "n": ("int", "0"), "big": ("text", LARGE.format(150))}
        for place, one in enumerate(chance.sample(list(VALUES), 8)):
            texts = ", ".join("'" + text.replace("'", "''") + "'" for text in VALUES[one])
            self.columns[f"v{place}"] = one, f"(array[{texts}])[g % {len(VALUES[one]) + 1}]"
        self._next = ROWS

    def __repr__(self):
        return f"shards={self.shards}: {self.ddl()}"

    def ddl(self):
        table, order = self.table, sorted(self.columns, reverse=len(self.name) % 2 == 0)
        parts = [f"{name} {self.columns[name][0]}{' not null' * (name == 'g')}" for name in order] + ["spare int"]
        if self.generated:
            parts.append(f"twice int generated always as (g * 2) {self.generated}")
        if self.primary != "none":
            more = {"plain": "", "include": " include (n)", "deferrable": " deferrable"}[self.primary]
            parts.append(f"primary key ({self.key}){more}")
        sql, tables = [f"create table {table} ({', '.join(parts)})"], [table]
        if self.partitioned:
            kind, value = self.columns["id"]
            sql[0] += " partition by range (id)"
            sql.append(
                "do $$ begin execute format($f$create table low partition of "
                f"{table} for values from (minvalue) to (%L)$f$, "
                f"(select ({value})::{kind} from (select {ROWS // 2} g) s)); end $$"
            )
            sql.append(f"create table rest partition of {table} default partition by range (id)")
            sql.append("create table high partition of rest default")
            tables += [] if self.only_parent else ["low", "rest", "high"]
        if self.identity == "index":
            sql.append(f"create unique index by_g on {table} (g)")
        identity = "using index by_g" if self.identity == "index" else self.identity
        return "; ".join(sql + [f"alter table {one} replica identity {identity}" for one in tables])

    @property
    def refusal(self):
        """The words of the only refusal that is allowed, or None if the start has to work."""
        if self.identity == "index":
            return None
        if self.identity == "full" and not self.only_parent:
            return "has the generated column" if self.generated == "virtual" else None
        reasons = {"none": "has no primary key", "deferrable": "is deferrable"}
        return reasons.get(self.primary, "has no replica identity" if self.identity == "nothing" else None)

    @property
    def hopeless(self):
        """True if no replica identity makes its updates publishable."""
        return self.refusal and self.generated == "virtual" and self.primary in ("none", "deferrable")

    def insert(self, first, last):
        values = ", ".join(f"({value})::{kind}" for kind, value in self.columns.values())
        names = ", ".join(self.columns)
        return f"insert into {self.table} ({names}) select {values} from generate_series({first}, {last}) g"

    def write(self):
        chance, table = self.random, self.table
        self._next = new = self._next + 1
        some, one = f"where g % 5 = {chance.randrange(5)}", f"where g = {chance.randint(1, new)}"
        kind, value = self.columns["id"]
        key = f"id = (select ({value})::{kind} from (select {new} g) s)"
        if self.shards == 1 and chance.random() < 0.01:
            self._next += 9
            return f"truncate {table}; {self.insert(new, self._next)}"
        return chance.choice(
            [
                f"update {table} set n = n + 1 {some}",
                f"update {table} set n = n + 1 {one}; select pg_logical_emit_message(false, 'note', '')",
                f"update {table} set big = reverse(big), v0 = null {one}",
                f"update {table} set {key} {one}",
                f"update {table} set {key}, g = {new} {one}",
                f"delete from {table} {one}",
                self.insert(new, new),
            ]
        )

    def alteration(self):
        changes = ["drop spare", "add extra text default 'x'", "rename spare to other", "alter spare type text using g"]
        return self.random.choice([f"alter table {self.table} {one}" for one in changes] + ["select"] * 3)
