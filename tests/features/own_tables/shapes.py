"""Seeded tables of jobs for any database, the subscribers on them, and what their application does to claimed rows."""

import hashlib
import json
import random
from datetime import datetime, timedelta
from string import Template

from streamfw import Batch, QueueTable

ROWS, KEYS = 24, 4
STRANGER, GARBLED, FAILING, HOPELESS = 0, 5, 9, 14
"""Values of ``g``: a row that is not for the subscriber, that cannot be decoded, that fails once, and for good."""

_TIMES = ["$time null", "$coarse", "bigint", "int"]
_PAST = ["$coarse not null default '1970-01-01 00:00:00'", "bigint not null default 0"]
_ENDS = [*_TIMES, "bool", "bool not null default false", "smallint not null default 0"]
_GROWING = ["smallint", "bigint", "$coarse", "decimal(9, 2)"]
_IDS = [*_GROWING, "varchar(40)", "$uuid", "$short_bytes"]
_ROLES = {  # the definitions of a column, and the number or the text that its value comes from
    "leased_until": (_TIMES + _PAST, None),
    "token": (["bigint", "$uuid", "varchar(19)", "bigint not null default 0"], None),
    "queue": (["varchar(9)", "text"], lambda g: "sad" if g == STRANGER else "ok"),
    "attempts": (["int not null default 0", "smallint", "bigint default 0"], None),
    "due": (_TIMES + _PAST, None),
    "priority": (["smallint", "int not null", "bigint"], lambda g: g % 4),
    "key": (["varchar(40)", "int", "$uuid", "decimal(9, 2)", "$short_bytes"], lambda g: g % KEYS),
    "order": (["int", "decimal(9, 2)", "$coarse"], lambda g: g),
    "headers": (["$json", "text", "$bytes"], lambda g: ('{"a": "b"}', None, "null")[g % 3]),
    "payload": (["$json", "text", "$bytes"], lambda g: json.dumps({"g": g, "n": [] if g == GARBLED else 1})),
    "message_id": (["$uuid", "varchar(40)"], lambda g: g),
    "created": (_TIMES, lambda g: g),
    "done": (_ENDS, None),
    "dead": (_ENDS, None),
    "error": (["text", "varchar(10)", "varchar(99) not null default ''"], None),
}
_TRIGGERS = {
    "sqlite": "create trigger audit after update on {} begin insert into audit values ('update'); end",
    "mysql": "create trigger audit after update on {} for each row insert into audit values ('update')",
}


def quoted(name):
    return '"' + name.replace('"', '""') + '"'


class Shape:
    """One table and its subscriber. The column ``g`` names a row. `c`: the quoted columns by role."""

    policy, status = None, False

    def __init__(self, seed, db):
        self.db, self.random = db, random.Random(seed)
        self.form = db.forms[seed % len(db.forms)]
        self._choose_subscriber()
        chance = self.random
        self.given = chance.choice(["t{}", "T {}", "it's \"{}", "ü%s{{0}}:id?`{}", "order"]).format(seed)
        self.table = quoted(self.given)
        self._style = chance.choice(["{}", "{}", "My {}", "{}'\"; --", "{{{}}} %s ? \\"])
        roles = self._choose_roles(_ROLES)
        grows = self.ordered and "order" not in roles
        self.columns = {"id": (f"{chance.choice(_GROWING if grows else _IDS)} not null", lambda g: g)}
        if not grows and chance.random() < 0.35:
            self.columns = {
                "tenant": (f"{chance.choice(['int', 'varchar(40)'])} not null", lambda g: 1),
                **self.columns,
            }
        self.ids = list(self.columns)
        self.columns |= {role: (chance.choice(_ROLES[role][0]), _ROLES[role][1]) for role in sorted(roles)}
        self._name_columns()
        self.unique = chance.choice(["primary key ({})"] * 12 + ["unique ({})"] * 3 + [""])
        self.child = chance.choice([None] * 6 + ["cascade", "set null", "restrict"]) if self.unique else None
        self.audited = db.name in _TRIGGERS and chance.random() < 0.3
        self.filtered, self.hooks = chance.random() < 0.3, chance.random() < 0.2
        self.status = not self.hooks and chance.random() < 0.3
        self._choose_meddling()

    def _choose_subscriber(self):
        chance = self.random
        self.ordered = self.form != "rowlock" and chance.random() < 0.4
        self.transactional, self.batch = chance.random() < 0.4, chance.choice([None, None, Batch(5, wait=0.01)])
        self.workers, self.replicas = chance.choice([1, 4]), chance.choice([1, 2])

    def _choose_roles(self, possible):
        roles = {role for role in possible if self.random.random() < 0.5}
        if self.form == "lease":
            roles.add("leased_until")
        elif "leased_until" not in roles or self.random.random() < 0.5:
            roles -= {"leased_until", "token"}
        return (roles | {"key"}) - {"priority"} if self.ordered else roles

    def _name_columns(self):
        self.c = {role: quoted(self._style.format(role)) for role in self.columns}
        self.key = ", ".join(self.c[one] for one in self.ids)

    def _choose_meddling(self):
        rows = self.random.sample(sorted(set(range(1, ROWS + 1)) - {GARBLED, FAILING, HOPELESS}), 6)
        acts = ["update", "update", "lock", "delete", "delete", "new id", *["cancel"] * self.filtered]
        acts += [act for act, role in (("end", "done"), ("new key", "key")) if role in self.c]
        self.early = rows[:3]  # these are changed when the first handler begins, and the others when their own does
        self.meddling = {g: self.random.choice(acts) for g in rows}

    def __repr__(self):
        return f"{self.source()!r}, {self.options()}, {self.replicas} replicas, {self.meddling}: {self.ddl()}"

    def source(self):
        roles = {role: self._style.format(role) for role in self.columns}
        ids = tuple(roles.pop(one) for one in self.ids)
        where = ["state <> 'foreign'"] * self.filtered + ["state in ('new', 'foreign')"] * self.hooks
        row = " and ".join(f"{self.db.quoted(self._style.format(one))} = :{self.c[one]}" for one in self.ids)
        if self.hooks:
            table = self.db.quoted(self.given) if self.db.name == "mysql" else self.table
            roles |= {f"on_{end}": f"update {table} set state = '{end}' where {row}" for end in ("done", "dead")}
        if self.status:
            roles |= {"status": "state", "status_pending": "new", "status_done": "done", "status_dead": "dead"}
        return QueueTable(self.given, id=ids, name="ok", form=self.form, where=" and ".join(where) or None, **roles)

    def options(self):
        order = "key" if self.ordered else None
        return {"workers": self.workers, "batch": self.batch, "ordered_by": order, "transactional": self.transactional}

    def _literal(self, definition, value):
        """Return a text as it is, and for a number a value of the column's type that is equal only to itself."""
        kind = definition.split()[0]
        if value is None:
            return "null"
        if isinstance(value, int) and kind in ("$time", "$coarse"):
            value = str(datetime(2020, 1, 1) + timedelta(days=value))
        elif isinstance(value, int) and kind.startswith(("varchar", "$")):
            value = hashlib.md5(str(value).encode()).hexdigest()
        elif isinstance(value, int):
            return str(value / 4 if kind.startswith("decimal") else value)
        return f"x'{value.encode().hex()}'" if "bytes" in kind and self.db.name != "postgres" else f"'{value}'"

    def _value(self, role, g):
        definition, value = self.columns[role]
        return self._literal(definition, value(g))

    def ddl(self):
        table, c = self.table, self.c
        types = {role: Template(one).substitute(self.db.words) for role, (one, _) in sorted(self.columns.items())}
        parts = [f"{c[role]} {kind}" for role, kind in types.items()]
        parts += [
            "g int, n text, changes int default 0, state varchar(9), twice int generated always as (g * 2) stored"
        ]
        sql = [f"create table {table} ({', '.join(filter(None, [*parts, self.unique.format(self.key)]))})"]
        sql += [f"create index by_key on {table} ({c['key']})"] if self.ordered else []
        sql += [_TRIGGERS[self.db.name].format(table)] if self.audited else []
        filled = [role for role, (_, value) in self.columns.items() if value]
        numbers = sorted(range(STRANGER if self.has_stranger else 1, ROWS + 1), key=lambda g: g * 7 % 25)
        rows = [[self._value(role, g) for role in filled] for g in numbers]
        for g, row in zip(numbers, rows, strict=True):
            row += [str(g), "'[]'" if g == GARBLED else "'1'", "'foreign'" if g == STRANGER else "'new'"]
        columns = ", ".join([*(c[role] for role in filled), "g, n, state"])
        sql.append(f"insert into {table} ({columns}) values " + ", ".join(f"({', '.join(row)})" for row in rows))
        if self.child:
            nullable = ", ".join(f"{c[role]} {types[role].removesuffix(' not null')}" for role in self.ids)
            action = f"references {table} ({self.key}) on update cascade on delete {self.child}"
            sql.append(f"create table child ({nullable}, foreign key ({self.key}) {action})")
            sql.append(f"insert into child select {self.key} from {table}")
        return sql

    @property
    def has_stranger(self):
        return (self.filtered or "queue" in self.c) and not self.columns["id"][0].startswith("positive")

    @property
    def deletes(self):
        return "done" not in self.c and not self.hooks and not self.status

    @property
    def refusals(self):
        """The words that a refusal must have. If there are none, the start has to work."""
        causes = {
            "no unique index": not self.unique,
            "row-level security": self.policy in ("hiding", "reading"),
            "foreign key": self.deletes and self.child and (self.child == "restrict" or "dead" not in self.c),
        }
        return [words for words, applies in causes.items() if applies]

    @property
    def only_warns(self):
        """True if SQLite starts, although no row can be deleted."""
        return self.db.name == "sqlite" and self.child == "restrict" and self.deletes

    def has_ended(self, role):
        """Return the condition for the rows that are marked as ``done`` or ``dead``."""
        marks = [f"state = '{role}'"]
        if role in self.c:
            kind = self.columns[role][0]
            marks.append(
                self.c[role] + (" is true" if "bool" in kind else " <> 0" if "not null" in kind else " is not null")
            )
        return f"({' or '.join(marks)})"

    def suffer(self, *acts):
        """Return the rows to which the application does one of these."""
        return {g for g, act in self.meddling.items() if act in acts}

    def _time(self, role):
        """Return a time that is long over, or true."""
        kind = self.columns[role][0]
        return "true" if "bool" in kind else "1" if "int" in kind else "'2002-01-01 00:00:00'"

    def meddle(self, g):
        """Return the statements of what the application does while this row is claimed."""
        table, act, row = self.table, self.meddling[g], f"where g = {g}"
        if self.db.name == "mysql":  # a scan would lock all rows
            row = "where " + " and ".join(f"{self.c[role]} = {self._value(role, g)}" for role in self.ids)
        lock = f"select 1 from {table} {row}" + " for update" * (self.db.name != "sqlite")
        if act == "delete":
            children = f"delete from child where ({self.key}) in (select {self.key} from {table} {row})"
            return [lock, *[children] * bool(self.child), f"delete from {table} {row}"]
        if act == "lock":
            return [lock]
        change = {"update": "changes = changes + 1", "cancel": "state = 'foreign'"}.get(act)
        if act == "end":
            change = f"{self.c['done']} = {self._time('done')}"
        elif act == "new key":
            change = f"{self.c['key']} = {self._value('key', g + 1)}"
        elif act == "new id":  # its old owner cannot find it, so it waits for the end of the lease
            change = f"{self.c['id']} = {self._value('id', g + 100)}"
            change += f", {self.c['leased_until']} = {self._time('leased_until')}" if "leased_until" in self.c else ""
        return [f"update {table} set {change} {row}"]
