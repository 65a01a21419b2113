"""SQL statements of the lease form.

Rules for all of them:

- The time is the database's ``now()``, and clients send only intervals. ``clock_timestamp()`` is volatile, so no index
  can be used with it.
- A claim is a HOT update: it changes no column that is part of an index or its predicate.
- A statement that ends a row checks the token, to prove that the row still belongs to the caller.

The parts of the ordered variants are in `keyed_statements`.
"""

from __future__ import annotations

from streamfw.deprecated.imports import keep_names
from streamfw_postgres.history.tables import DONE as DONE_OUTCOME
from streamfw_postgres.history.tables import History, kept, removing
from streamfw_postgres.schema.content import content_of, inserting
from streamfw_postgres.schema.fair import (
    FIRST_TURN,
    JOIN_TURNS_SQL,
    MAKE_FAIR_SQL,
    MOVE_TURN_SQL,
    RESTART_TURNS_SQL,
    USUAL_SQL,
)
from streamfw_postgres.schema.identifiers import DEFAULT_SCHEMA, placed
from streamfw_postgres.schema.members import SHARD_SQL
from streamfw_postgres.schema.row_ages import OUTBOX_SINCE_SQL, SINCE_SQL, age_sql, mark_sql, returned_sql
from streamfw_postgres.schema.row_states import HOLDS_SQL, LOCKS_SQL, TAKEN_SQL

from . import keyed_statements as keyed
from .late_claims import one_in_time

__all__ = ["ABANDONED", "ENDED", "LAST", "NOT_PAUSED", "SETTLE_OTHERS", "Statements"]

# The end of the last range of a claim, above every priority.
LAST = 2**40
# $1 consumer. A replica that stands by hears of a pause only at its next poll.
NOT_PAUSED = "(select g.paused_at from {schema}.consumer g where g.id = $1) is null"

# $1 consumer, $2 limit, $3 token of the claim, $4 lease in seconds, $5 largest body to return, $6..$8 the ranges
# (priority, after this id, up to this priority); see range_starts.py. The ranges are read one after another: a nested
# loop with a limit inside. $9 ids to leave alone, $10 the deadline; see late_claims.py.
_CLAIM = """
update {schema}.message m set {leased}
where m.id = any(array(
  select c.id from unnest($6::bigint[], $7::bigint[], $8::bigint[]) r (priority, low, until)
  cross join lateral (
    select q.id from {schema}.message q
    where q.consumer = $1 and q.run_at is null and (q.priority, q.id) > (r.priority, r.low)
      and q.priority < r.until and {free} and q.id <> all($9::bigint[])
    order by q.priority, q.id limit $2 for no key update skip locked) c
  where {not_paused} limit $2))
returning {columns}"""
_LEASE = """token = $3, attempt = m.attempt + 1,
  recovered = m.recovered + case when m.token = 0 then 0 else {one} end,
  lease_until = now() + $4::float8 * interval '1 s'"""
_COLUMNS = """m.id, m.attempt, m.recovered, m.priority, date_part('epoch', m.created_at), m.message_id, m.key,
  m.headers, case when octet_length(m.body) <= $5 then m.body end"""

# For a queue with locks; see `ListedRows`. $1 consumer, $2 and $3 the priority and id before the first row.
# $4 limit.
_ENTRIES = f"""
select q.priority, q.id, q.key, q.lease_until >= now() from {{schema}}.message q
where q.consumer = $1 and q.run_at is null and (q.priority, q.id) > ($2::bigint, $3::bigint) and {NOT_PAUSED}
order by q.priority, q.id limit $4"""
# $4 keys. With ``priority = $2``, the primary key would have the right order too, and the planner might read it.
_IN_RUN = """from {schema}.message q where q.consumer = $1 and q.run_at is null
    and (q.priority, q.id) > ($2::bigint, $3::bigint) and q.priority <= $2"""
_END_OF_RUN = f"""
select coalesce(
  (select q.id - 1 {_IN_RUN} and (q.key is null or q.key not in (select unnest($4::text[])))
    order by q.priority, q.id limit 1),
  (select q.id {_IN_RUN} order by q.priority desc, q.id desc limit 1))"""
# Like `_CLAIM`, with $2 ids and $6 the deadline. `num_nulls` keeps the planner from the partial index.
_CLAIM_IDS = f"""
update {{schema}}.message m set {_LEASE}
where m.id = any(array(
  select q.id from {{schema}}.message q
  where q.id = any($2::bigint[]) and num_nulls(q.run_at) = 1 and {{free}} and {NOT_PAUSED}
  for no key update skip locked))
returning {_COLUMNS}"""

# $1 consumer. Makes due rows available. Returns the lowest available id of each priority, the number of due rows, the
# seconds until the next row is due, whether the group is paused, and its turn if it is fair. Each step of the recursion
# is one index probe, but it walks over dead and leased rows. Of all turns, only the lowest one matters.
_TICK = """
with recursive due as (
  update {schema}.message set run_at = null, xid = default,
    lease_until = case when lease_until < now() then {mark} else lease_until end
  where id = any(array(
    select q.id from {schema}.message q where q.consumer = $1 and q.run_at <= now(){keys}
    order by q.run_at limit 1000 for no key update skip locked))
  returning priority, id),
head as (
  (select q.priority, q.id from {schema}.message q where q.consumer = $1 and q.run_at is null and {free}
    order by q.priority, q.id limit 1)
  union all
  select n.priority, n.id from head h cross join lateral (
    select q.priority, q.id from {schema}.message q
    where q.consumer = $1 and q.run_at is null and q.priority > h.priority and h.priority < {turns} and {free}
    order by q.priority, q.id limit 1) n),
low as (
  select priority, min(id) as id from (select * from head union all select * from due) x group by priority)
select array(select priority from low order by priority), array(select id from low order by priority),
  (select count(*) from due),
  (select extract(epoch from min(run_at) - now())::float8 from {schema}.message
    where consumer = $1 and run_at > now()),
  c.paused_at is not null, c.fair_time{more}
from (select 1) x left join {schema}.consumer c on c.id = $1""".replace("{turns}", str(FIRST_TURN))
_TICK = _TICK.replace("{mark}", mark_sql("run_at"))

# Whether the transaction of the claim in journal `j` has ended without deleting it. A transaction id beyond our
# snapshot comes from another server, whose dump was restored here, and asking for its status would be an error.
ABANDONED = """case when j.xid < pg_snapshot_xmax(pg_current_snapshot())
  then pg_xact_status(j.xid) is distinct from 'in progress' else true end"""
# With a journal, the tick also returns whether it has entries to fold.
_ABANDONED_CLAIMS = f""",
  exists (select from {{schema}}.claim_journal j where j.consumer = $1 and {ABANDONED})"""

# $1 consumer, $2 the session that has the lock. The exclusive lock ends with this statement.
_NEIGHBOURS = """
select not pg_try_advisory_xact_lock(hashtext('{schema}.message'), $1::int),
  case when $2 <> pg_backend_pid() then pg_advisory_lock_shared(hashtext('{schema}.message'), $1::int)::text end,
  pg_backend_pid()"""

_FREE = "q.lease_until < now()"

# $1 ids, $2 tokens. Not compared as pairs, because that join costs three times as much. So a process that lost a row
# and claimed it again may end it by the success of its older delivery. That is harmless, because the row was handled.
# Other outcomes use pairs. The subquery hides the number of ids, or the server would plan each short list again.
_ACK = """delete from {schema}.message where id = any((select $1::bigint[])::bigint[])
  and token = any($2::bigint[]){fence}"""
_FENCE = " and exists (select from {schema}.member o where o.consumer = ${n} and o.token = ${m})"

# $1 ids, $2 tokens, $3 `Ending.kind`, $4 see `returned_sql`, $5 new headers or null, $6 dead letters. Returns our ids.
# If a suspect is given back, it did not die, so only its number of recoveries stays (% 100). A dead letter whose queue
# is unknown stays unchanged and is not returned. The caller registers the queue and tries again.
_SETTLE_OTHERS = """
with u as materialized (
  select * from unnest($1::bigint[], $2::bigint[], $3::int[], $4::float8[], $5::bytea[])
    u (id, token, what, after, headers)
  where true{fence}),
back as (
  update {schema}.message m set token = 0, lease_until = {returned}, attempt = {attempt},
    recovered = case when u.what = 2 then {recovered} % 100 else 0 end, headers = coalesce(u.headers, m.headers),
    run_at = case when u.what in (1, 5) and u.after > 0 then {now} + u.after * interval '1 s' end
  from u where m.id = u.id and {ours} and u.what in (1, 2, 5) returning m.id),
gone as (
  delete from {schema}.message m using u where m.id = u.id and {ours}
    and (u.what = 3 or u.what = 4 and exists (select from {schema}.consumer c where c.queue = $6))
  returning m.id, u.what, m.priority, m.consumer, m.attempt, m.created_at, {content}){kept},
dead as (
  {insert}
  from gone g join {schema}.consumer c on c.queue = $6 where g.what = 4 order by g.id, c.id)
select array(select id from back union all select id from gone)"""
_PRIORITY = f"case when g.priority < {FIRST_TURN} then g.priority else c.usual_priority end"
_LETTERS = inserting("g", consumer="c.id", priority=_PRIORITY)
SETTLE_OTHERS = _SETTLE_OTHERS.replace("{content}", content_of("m", headers="u.headers")).replace("{insert}", _LETTERS)
_AFTER = "(case when u.what = 2 or u.after > 0 then u.after else '-infinity' end)"  # a retry without a pause is due now
SETTLE_OTHERS = SETTLE_OTHERS.replace("{returned}", returned_sql(_AFTER, "{now}"))
# How a row of SETTLE_OTHERS has ended, for the history.
ENDED = "case when g.what = 4 then 'dead letter' when g.headers = 'ack' then 'done' else 'dropped' end"

# The claim has counted the attempt, and the token proves the lease.
_LEASED = {
    "attempt": "m.attempt - (u.what in (2, 5))::int",
    "recovered": "m.recovered",
    "now": "now()",
    "ours": "m.token = u.token",
}

# $1 ids, $2 tokens, $3 seconds. skip locked, because a handler's own transaction locks its row and needs no lease.
_RENEW = """
update {schema}.message set lease_until = now() + $3::float8 * interval '1 s' where id = any(array(
  select id from {schema}.message where id = any($1::bigint[]) and token = any($2::bigint[])
  for no key update skip locked))
returning id, token"""

# $1 consumer, $2 the token of a claim whose answer was lost, $3 ids to leave alone. No index has the token, so only the
# beginning of a long queue is read.
_UNSEEN = """
update {schema}.message set token = 0, lease_until = '-infinity', attempt = attempt - 1
where token = $2 and id = any(array(
  select q.id from (
    select id, token from {schema}.message where consumer = $1 and run_at is null order by priority, id limit 200000) q
  where q.token = $2 and q.id <> all($3::bigint[])))
returning priority, id"""

# $1 ids, $2 message ids, $3 timestamps. Removes rows that are not locked. Returns their number, and the ids of locked
# ones. The version is compared again under the lock, because a unique message may have changed meanwhile.
_END_LATE = """
with done as materialized (
  select m.id, m.created_at from unnest($1::bigint[], $2::text[], $3::float8[]) d (id, message_id, at)
  join {schema}.message m on m.id = d.id and m.message_id = d.message_id and date_part('epoch', m.created_at) = d.at),
free as materialized (
  select m.id, m.created_at from {schema}.message m where m.id = any(array(select id from done))
  for update skip locked),
gone as (delete from {schema}.message m where m.id = any(array(select id from free natural join done))
  returning m.id, m.consumer, m.message_id, m.key, m.attempt, m.created_at){kept}
select (select count(*) from gone), array(select id from done where id <> all(array(select id from free)))"""


# Removes messages of groups that do not exist any more. A publish that overlaps with the removal of a group leaves
# some. The recursion finds the consumers in each partial index with one probe each.
_ORPHANS = """
with recursive ready as (
  (select m.consumer from {schema}.message m where m.run_at is null order by m.consumer limit 1)
  union all
  select n.consumer from ready r cross join lateral (select m.consumer from {schema}.message m
    where m.run_at is null and m.consumer > r.consumer order by m.consumer limit 1) n),
waiting as (
  (select m.consumer from {schema}.message m where m.run_at is not null order by m.consumer limit 1)
  union all
  select n.consumer from waiting w cross join lateral (select m.consumer from {schema}.message m
    where m.run_at is not null and m.consumer > w.consumer order by m.consumer limit 1) n),
gone as materialized (
  select consumer from (select * from ready union select * from waiting) x
  where not exists (select from {schema}.consumer c where c.id = x.consumer)),
one as (delete from {schema}.message m where m.run_at is null and m.consumer = any(array(select consumer from gone))),
two as (
  delete from {schema}.message m where m.run_at is not null and m.consumer = any(array(select consumer from gone)))
select count(*) from gone"""

# $1 seconds by which the server's clock was set back. Older leases and ownerships would last longer by that time.
_TURNED_BACK = """
with owners as (
  update {schema}.consumer set owner_until = owner_until - $1::float8 * interval '1 s'
  where owner_until > now() + $1::float8 * interval '1 s'),
members as (
  update {schema}.member set until = until - $1::float8 * interval '1 s'
  where until > now() + $1::float8 * interval '1 s')
update {schema}.message set lease_until = lease_until - $1::float8 * interval '1 s'
where run_at is null and consumer = any(array(select id from {schema}.consumer))
  and lease_until > now() + $1::float8 * interval '1 s'"""


# These take an array per argument, and return a row per element.
# $1 consumers, $2 where counting stops.
_UNTAKEN = f"from {{schema}}.message m where m.consumer = c.id and m.run_at is null and not {TAKEN_SQL}"
_PASSED = "from {schema}.message m where m.consumer = c.id and m.run_at <= now()"
_DEPTH_SINCE = f"""least(r.since, (select {SINCE_SQL} {_UNTAKEN} order by m.priority, m.id limit 1),
  (select {SINCE_SQL} {_PASSED} order by m.run_at limit 1))"""
_DEPTH = f"""
with {LOCKS_SQL}
select r.n + (select count(*) from (select {_PASSED} limit c.most) x) as ready,
  (select count(*) from (select from {{schema}}.message m
    where m.consumer = c.id and m.run_at > now() limit c.most) x) as later,
  {age_sql(_DEPTH_SINCE)} as oldest, {age_sql(OUTBOX_SINCE_SQL)} as in_outbox, {HOLDS_SQL} as holds
from unnest($1::int[], $2::int[]) with ordinality c (id, most, n)
cross join lateral (
  select count(*) as n, min(since) as since from (select {SINCE_SQL} as since {_UNTAKEN} limit c.most) x) r
order by c.n"""

# $1 consumers, $2 groups.
_SEEN = """
with u as (select * from unnest($1::int[], $2::text[]) with ordinality u (id, grp, n)),
noted as (
  update {schema}.consumer set seen_at = now() where id = any(array(
    select c.id from {schema}.consumer c join u using (id, grp) for no key update of c skip locked)))
select exists (select from {schema}.consumer c where c.id = u.id and c.grp = u.grp) from u order by u.n"""

# $1 consumers, $2 tokens, $3 leases in seconds, $4 shards that are kept, $5 numbers of permits or null, $6 permits that
# are kept. A group whose row is locked is not `free`, and is left out.
_SHARE = """
select s.mine, s.fair, s.allowed, s.fairly_allowed, s.again, f.id is not null as free,
  f.id is not null or exists (select from {schema}.consumer c where c.id = u.id) as known
from unnest($1::int[], $2::bigint[], $3::float8[], $4::bigint[], $5::int[], $6::int[])
  with ordinality u (id, token, lease, kept, total, used, n)
left join unnest(array(
  select c.id from {schema}.consumer c where c.id = any($1::int[]) for no key update skip locked)) f (id) on f.id = u.id
left join lateral {schema}.share_keys(f.id, u.token, u.lease, u.kept, u.total, u.used) s on true order by u.n"""

# $1 consumers, $2 tokens.
_LEAVE = """
with gone as (delete from {schema}.member where consumer = any($1::int[]) and token = any($2::bigint[])),
unowned as (
  update {schema}.consumer c set owner_token = 0, owner_until = '-infinity' where id = any($1) and owner_token = -1
    and not exists (select from {schema}.member m where m.consumer = c.id and m.token <> all($2) and m.until > now()))
select unnest($1)"""


class Statements:
    """All statements, for one schema. With a `history`, those that end messages remember them."""

    leased = True  # a claim writes its token and its attempt into the row

    def __init__(self, schema: str = DEFAULT_SCHEMA, history: History | None = None) -> None:
        def made(text: str, **more: str) -> str:
            for name, value in more.items():
                text = text.replace("{" + name + "}", value)
            return placed(text, schema)

        def fence(first: int) -> str:
            return _FENCE.replace("{n}", str(first)).replace("{m}", str(first + 1))

        self.claim = made(
            _CLAIM, not_paused=NOT_PAUSED, free=_FREE, leased=_LEASE, columns=_COLUMNS, one=one_in_time("$10")
        )
        self.entries = made(_ENTRIES)
        self.end_of_run = made(_END_OF_RUN)
        self.claim_ids = made(_CLAIM_IDS, free=_FREE, one=one_in_time("$6"))
        self.claim_ordered = made(keyed.CLAIM, leased=_LEASE, columns=_COLUMNS, one="1", m="10", n="11", k="13")
        self.put_back = made(keyed.PUT_BACK, ours=keyed.OF_MEMBER)
        self.end_holds = made(keyed.END_HOLDS, n="2")
        self.neighbours = made(_NEIGHBOURS)
        self.no_neighbour = made("select pg_advisory_unlock_shared(hashtext('{schema}.message'), $1::int)")
        self.tick = made(_TICK, free=_FREE, keys="", more="")
        # The same without the lowest available ids, which is always fast. Only due rows are returned.
        self.due = made(_TICK, free="false", keys="", more="")
        self.due_ordered = made(_TICK, free=keyed.FREE + " and false", keys=keyed.KEYS, more="", m="2", n="3", k="4")
        self.tick_ordered = made(_TICK, free=keyed.FREE, keys=keyed.KEYS, more=keyed.TICK, m="2", n="3", k="4")
        self.tick_journal = made(_TICK, free=_FREE, keys="", more=_ABANDONED_CLAIMS)
        self.ack = made(removing(_ACK, history), fence="")
        self.ack_ordered = made(removing(_ACK, history), fence=fence(3))
        self.settle_others = made(SETTLE_OTHERS, kept=kept(history, ENDED), **_LEASED, fence="")
        self.settle_others_ordered = made(SETTLE_OTHERS, kept=kept(history, ENDED), **_LEASED, fence=fence(7))
        self.renew = made(_RENEW)
        self.unseen = made(_UNSEEN)
        self.depth = made(_DEPTH)
        self.ensure_queue = made("select {schema}.ensure_queue($1)")
        self.remove_group = made("select coalesce({schema}.remove_group($1, $2), 0)")
        # Removes a reply inbox with everything that was published to it. Also removes inboxes of killed processes, an
        # hour after their last renewal.
        self.sweep_replies = made(
            "delete from {schema}.consumer where starts_with(queue, $1) and (queue = $2 and grp = '' "
            "or queue <> $2 and owner_until < now() - interval '1 hour' and created_at < now() - interval '1 hour')"
        )
        self.orphans = made(_ORPHANS)
        self.turned_back = made(_TURNED_BACK)
        self.usual_priority = made(USUAL_SQL)
        self.make_fair = made(MAKE_FAIR_SQL)
        self.join_turns = made(JOIN_TURNS_SQL)
        self.move_turn = made(MOVE_TURN_SQL)
        self.restart_turns = made(RESTART_TURNS_SQL)
        self.register_group = made("select {schema}.register_group($1, $2)")
        # The same with $3, the queue of its dead letters or null.
        self.subscribe = self.register_group + made(", (select {schema}.ensure_queue($3) where $3::text is not null)")
        self.end_late = made(_END_LATE, kept=kept(history, DONE_OUTCOME))
        # $1 ids. Returns those that are not locked.
        self.unlocked = made("select id from {schema}.message where id = any($1::bigint[]) for update skip locked")
        # $1 ids. Returns those that exist, to report what was lost.
        self.exist = made("select id from {schema}.message where id = any($1::bigint[])")
        # $1 ids, $2 tokens. Returns those that belong to us and are only locked.
        ours = "from {schema}.message where id = any($1::bigint[]) and token = any($2::bigint[])"
        self.ours = made(f"select id {ours}")
        self.mark = made("update {schema}.message set recovered = $3 where id = $1 and token = $2")
        # $1 ids, $2 tokens. Sizes of bodies that were too large for the claim.
        self.sizes = made(f"select id, octet_length(body) {ours}")
        self.bodies = made(f"select id, body {ours}")
        self.seen = made(_SEEN)
        self.share_keys = made(_SHARE)
        self.leave = made(_LEAVE)
        # $1 ids, $2 tokens, $3 attempts.
        self.attempts = made(
            "update {schema}.message m set attempt = u.attempt "
            "from unnest($1::bigint[], $2::bigint[], $3::int[]) u (id, token, attempt) "
            "where m.id = u.id and m.token = u.token"
        )
        # $1 ids.
        self.shards_of = made(
            f"select m.id, {SHARD_SQL.format(q='m')} from {{schema}}.message m where m.id = any($1::bigint[])"
        )


keep_names(__name__)
