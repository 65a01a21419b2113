"""The tables and writes on which `capture` is compared with Debezium."""

import random

# Each type with its values: an ordinary one first, then extreme ones.
VALUES = {
    "bool": ["t", "f"],
    "int2": ["1", "-32768"],
    "int4": ["2", "2147483647"],
    "int8": ["3", "-9223372036854775808"],
    "oid": ["4", "4294967295"],
    "float4": ["1.1", "3.4e38", "NaN", "Infinity", "-Infinity", "1e-5", "100", "-0"],
    "float8": ["1.5", "1e300", "NaN", "Infinity", "-Infinity", "5e-324", "12345678", "0.001"],
    "numeric": [
        "1.50",
        "-12345678901234567890123456789012.123456789",
        "NaN",
        "Infinity",
        "-Infinity",
        "0",
        "100",
        "1e-9",
    ],
    "numeric(20,2)": ["-1234.5", "9007199254740993", "NaN", "0", "1.28", "-1.28", "-26588.24"],
    "numeric(5)": ["12", "-99999"],
    "numeric(5,-2)": ["1200", "0"],
    "money": ["1234.56", "-1234.56", "0", "92233720368547758.07"],
    "text": ['é "%b" \\ \n', "", "😀\x1f\x7f"],
    "varchar(9)": ["abc"],
    "char(4)": ["ab"],
    '"char"': ["a"],
    "name": ["abc"],
    "bytea": ["\\xdeadbeef", ""],
    "date": [
        "2024-02-29",
        "9999-12-31",
        "infinity",
        "-infinity",
        "0044-03-15 BC",
        "20245-01-01",
        "0001-01-01",
        "1582-10-10",
    ],
    **{
        kind: [
            "2024-02-29 12:34:56.789012",
            "9999-12-31",
            "infinity",
            "-infinity",
            "0044-03-15 12:00 BC",
            "20245-01-01",
            "1971-01-01 00:00:00.5",
            "1969-12-31 23:59:59.25",
            "0001-01-01",
        ]
        for kind in (
            "timestamp",
            "timestamp(0)",
            "timestamp(3)",
            "timestamp(4)",
            "timestamptz",
            "timestamptz(0)",
            "timestamptz(3)",
        )
    },
    **{kind: ["12:00", "23:59:58.999", "24:00", "00:00", "00:00:01.000001"] for kind in ("time", "time(0)", "time(3)")},
    "timetz": ["12:00+05", "01:00:00.12+05:30", "24:00+00", "23:00:00.000001-08"],
    "timetz(3)": ["12:00:00.5+05"],
    "interval": [
        "1 minute",
        "-3 days 04:05:06.000007",
        "1 year 2 mons 3 days 04:05:06.789",
        "-1 mon",
        "1000 years 0.000001 s",
        "0",
        "178000000 years",
        "1.001 s",
    ],
    "uuid": ["123e4567-e89b-12d3-a456-426614174000"],
    "json": ['{"z" : 1}', "null", '"\\ud83d"', '"text"'],
    "jsonb": ['{"a": [1, null], "b": 1.123456789012345678}', "[]", "1e5000"],
    "bit(1)": ["1", "0"],
    "bit(5)": ["10110", "00000"],
    "bit(17)": ["10000000000000011", "00000000000000001"],
    "varbit": ["101", "", "1", "0", "1000000001"],
    "varbit(1)": ["1"],
    "varbit(20)": ["101", "1000000001", "0"],
    "point": ["(1.5,-2)", "(0,1e300)"],
    "inet": ["10.1.2.3/24", "::1"],
    "cidr": ["10.0.0.0/8"],
    "macaddr": ["08:00:2b:01:02:03"],
    "macaddr8": ["08:00:2b:01:02:03:04:05"],
    "int4range": ["[1,10)", "empty"],
    "int8range": ["[1,)"],
    "numrange": ["[1.5,2.5]"],
    "daterange": ["[2024-01-01,2024-02-01)"],
    "tsrange": ["[2024-01-01,2024-02-01)"],
    "tstzrange": ["[2024-01-01,2024-02-01)"],
    "int4multirange": ["{[1,3)}"],
    "tsvector": ["a:1 b:2"],
    "tsquery": ["a & b"],
    "box": ["(3,4),(1,2)"],
    "lseg": ["[(1,2),(3,4)]"],
    "path": ["[(1,2),(3,4),(5,7)]", "((1,2),(3,4),(5,7))", "((1,2))"],
    "circle": ["<(0,0),1>"],
    "line": ["{1,2,3}"],
    "polygon": ["((0,0),(1,1),(1,0))", "((0,0),(1,1),(1,0),(0,0))", "((1,2))"],
    "pg_lsn": ["1/2"],
    "jsonpath": ["$.a"],
    "mood": ["ok"],
    "address": ["(Main,)"],
    "positive": ["5"],
    "price": ["1.5"],
    "moment": ["2024-02-29 12:34:56.789"],
    "citext": ["Abc"],
    "ltree": ["a.b"],
    "isbn": ["978-0-393-04002-9"],
    "hstore": ['a=>1,"b c"=>NULL', "", 'q=>"x\\"y"'],
    "vector(2)": ["[1.5,2]"],
    "halfvec(2)": ["[1.5,2]"],
    "sparsevec(5)": ["{1:1.5,3:2}/5"],
}
ARRAYS = [
    "bool",
    "int2",
    "int4",
    "int8",
    "oid",
    "float4",
    "float8",
    "numeric",
    "numeric(20,2)",
    "money",
    "text",
    "varchar(9)",
    "char(4)",
    "bytea",
    "date",
    "timestamp",
    "timestamp(3)",
    "timestamptz",
    "time",
    "time(3)",
    "timetz",
    "interval",
    "uuid",
    "json",
    "jsonb",
    "point",
    "inet",
    "cidr",
    "macaddr",
    "int4range",
    "tstzrange",
    "mood",
    "positive",
    "citext",
    "ltree",
    "name",
    "hstore",
    "tsvector",
    "numrange",
    "macaddr8",
]
LARGE = [
    "text",
    "bytea",
    "jsonb",
    "int4[]",
    "int8[]",
    "text[]",
    "uuid[]",
    "hstore",
    "jsonb[]",
    "float8[]",
    "int2[]",
    "bool[]",
    "date[]",
    "bytea[]",
    "numeric[]",
    "timestamp[]",
    "mood[]",
    "numeric(20,2)[]",
]
# Debezium fails to write the delete of a row with a vector that is not null.
REQUIRED = [kind for kind in VALUES if "vec" not in kind] + ["int4[]"]
DEFAULTS = [
    "bool",
    "int2",
    "int4",
    "int8",
    "float4",
    "float8",
    "numeric",
    "numeric(20,2)",
    "money",
    "varchar(9)",
    "char(4)",
    "bytea",
    "date",
    "timestamp",
    "timestamp(3)",
    "timestamptz",
    "time",
    "timetz",
    "interval",
    "uuid",
    "json",
    "jsonb",
    "bit(1)",
    "bit(5)",
    "inet",
    "mood",
    "positive",
    "citext",
    "int4[]",
]
KEYS = ["uuid", "text", "numeric(20,2)", "numeric", "timestamp(3)", "timestamptz", "date", "bytea", "float8", "bool"]


def column(kind):
    return kind.replace("[]", "_array").translate(str.maketrans('(,-"', "__mq", ")")) + "_"


def _literal(kind, number=0):
    if kind.endswith("[]"):
        more = "" if kind in ("mood[]", "ltree[]", "tsvector[]") else ", null"  # Debezium would lose the whole array
        return [f"array[{_literal(kind[:-2])}{more}]::{kind}", "'{}'", "null"][min(number, 2)]
    return f"'{VALUES[kind][number]}'" if number < len(VALUES[kind]) else "null"


def _large(kind):
    if kind.endswith("[]"):
        return f"array_fill({_literal(kind[:-2])}::{kind[:-2]}, array[2100])"
    text = {"jsonb": '{"a": "%s"}', "hstore": "a=>%s"}.get(kind, "%s") % ("x" * 2600)
    return f"'{text}'"


def _columns(kinds, more=lambda kind: ""):
    return ", ".join(f"{column(kind)} {kind} {more(kind)}" for kind in kinds)


def _row(table, key, kinds, number=0):
    return f"insert into {table} values ({key}, {', '.join(_literal(kind, number) for kind in kinds)})"


_ARRAYS = [f"{kind}[]" for kind in ARRAYS]
TABLES = {
    "public.scalars": f"id int primary key, {_columns(VALUES)}",
    "public.arrays": f"id int primary key, {_columns(_ARRAYS)}",
    "public.required": f"id int primary key, {_columns(REQUIRED, lambda _: 'not null')}",
    "public.defaults": f"id serial primary key, {_columns(DEFAULTS, lambda kind: f'default {_literal(kind)}')}, "
    "a timestamptz not null default now(), b uuid default gen_random_uuid(), c text not null default 'it''s', "
    "d int not null default -5, e timestamp default current_timestamp, f date default current_date, "
    "g int default 1 + 2, h text default upper('a'), i bigint generated by default as identity, "
    "j numeric(8,2) not null default 0, k jsonb default jsonb_build_object(), "
    "l timestamp default (now() at time zone 'utc')",
    "public.large": f"id int primary key, n int, {_columns(LARGE, lambda _: 'storage external')}",
    "public.keys": f"n int, {_columns(KEYS)}, primary key ({', '.join(map(column, reversed(KEYS)))})",
    "public.long_key": "id text storage external primary key, n int",
    "public.orders": "id int primary key, item text not null, note text",
    "public.whole": "id int primary key, item text not null, note text storage external",
    "public.keyless": "id int, item text",
    "public.indexed": "id int primary key, code text not null unique, item text",
    "public.unique_only": "code text not null unique, item text",
    "public.unique_whole": "a int not null, b int not null, item text, unique (b, a)",
    "public.included": "id int, item text, primary key (id) include (item)",
    "sales.2nd-Lines": '"Id" int primary key, "50% off" text',
}


def _quoted(table):
    return ".".join(f'"{part}"' for part in table.split("."))


BEFORE = [
    *(f"create extension if not exists {name}" for name in ("citext", "ltree", "hstore", "vector", "isn")),
    "create schema sales",
    "create type mood as enum ('sad', 'ok')",
    "create type address as (street text, number int)",
    "create domain positive as int check (value > 0)",
    "create domain price as numeric(8,3)",
    "create domain moment as timestamp(3)",
    *(f"create table {_quoted(table)} ({columns})" for table, columns in TABLES.items()),
    "alter table whole replica identity full",
    "alter table unique_whole replica identity full",
    "alter table keyless replica identity full",
    "alter table indexed replica identity using index indexed_code_key",
    "alter table unique_only replica identity using index unique_only_code_key",
    "insert into orders values (-3, 'old'), (-2, 'old'), (-1, 'old')",
]
"""Statements before the start."""


def writes(seed, count):
    """Return the statements, each a transaction. `count` rows have random values."""
    chance = random.Random(seed)
    return [
        "insert into orders values (1, 'tea', 'hot'), (2, 'milk', null), (3, 'rum', null)",
        "update orders set item = 'coffee' where id = 1",
        "update orders set id = 7 where id = 1",
        "delete from orders where id = 7",
        "truncate orders",
        "alter table orders add column more int",
        "insert into orders values (8, 'tea', null, 1)",
        "insert into whole values (1, 'tea', repeat('x', 2600))",
        "update whole set item = 'milk'; update whole set id = 2; delete from whole",
        "insert into keyless values (1, 'tea'); update keyless set id = 2; delete from keyless",
        "insert into indexed values (1, 'a', 'tea'); update indexed set item = 'milk'",
        "insert into unique_only values ('a', 'tea'); update unique_only set code = 'b'; delete from unique_only",
        "insert into unique_whole values (1, 2, 'tea'); update unique_whole set a = 3; delete from unique_whole",
        "insert into included values (1, 'tea'); update included set item = 'milk'; delete from included",
        "insert into long_key values (repeat('k', 2560), 1); update long_key set n = 2; delete from long_key",
        *(_row("scalars", number, VALUES, number) for number in range(10)),
        *(_row("arrays", number, _ARRAYS, number) for number in range(3)),
        _row("required", 1, REQUIRED),
        "delete from required",
        "insert into defaults (a, b, e, f, l) values ('2024-01-01', null, null, null, null)",
        "update defaults set int4_ = null, varchar_9_ = null; delete from defaults",
        f"insert into large values (1, 1, {', '.join(map(_large, LARGE))})",
        "update large set n = 2",
        "update large set id = 2",
        _row("keys", 1, KEYS),
        "update keys set text_ = E'😀\\x1f\\x7f/', float8_ = 12345678",
        "update keys set float8_ = 1e-5; delete from keys",
        *(_random_row(chance, 100 + number) for number in range(count)),
        """insert into sales."2nd-Lines" values (1, 'last')""",
    ]


def _random_row(chance, key):
    def number(digits):
        return chance.randint(-(limit := 10 ** chance.randint(0, digits)), limit)

    time = f"{chance.randrange(24)}:{chance.randrange(60)}:{chance.uniform(0, 59):.{chance.randrange(7)}f}"
    day = f"{chance.randint(1, 9999):04}-{chance.randint(1, 12)}-{chance.randint(1, 28)}"
    values = {
        **{kind: f"{day} {time}" for kind in VALUES if kind.startswith("timestamp")},
        **dict.fromkeys(("time", "time(3)", "timetz"), f"{time}{chance.randint(-12, 12):+}"),
        **dict.fromkeys(("numeric", "numeric(20,2)", "float8"), f"{number(15)}e-{chance.randrange(9)}"),
        "date": day,
        "money": number(9) / 100,
        "interval": f"{number(2)} mons {number(3)} days {time}",
        "bit(17)": f"{chance.getrandbits(chance.randint(1, 17)):017b}",
    }
    texts = ", ".join(f"'{value}'" for value in values.values())
    return f"insert into scalars (id, {', '.join(map(column, values))}) values ({key}, {texts})"
