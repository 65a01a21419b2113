"""The column and the table that keep the order of a key: see `consume.keyed_starts` and `leases.put_back`."""

from __future__ import annotations

from typing import Final

__all__ = ["ORDER_SQL"]

# The default is set apart from the column, so that the table is not rewritten. Older releases fill it too.
# They ignore `held_key`: a key that moves to one of them is retried early, but in order.
ORDER_SQL: Final = """
alter table {schema}.message add column xid xid8;
alter table {schema}.message alter column xid set default pg_catalog.pg_current_xact_id();
comment on column {schema}.message.xid is 'The transaction that stored the row, or made it due.';
create index message_arrived on {schema}.message (consumer, xid) where key is not null and xid is not null;

create table {schema}.held_key (
  consumer int not null references {schema}.consumer (id) on delete cascade,
  key_hash bigint not null,
  until timestamptz not null,
  primary key (consumer, key_hash)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000);
comment on table {schema}.held_key is
  'Keys of an ordered subscription whose first message waits for a retry in the table. Claims pass over them.';

do $body$
declare
  reader text;
begin
  for reader in
    select case when a.grantee = 0 then 'public' else a.grantee::regrole::text end
    from pg_class c, aclexplode(c.relacl) a
    where c.reltype = pg_typeof(null::{schema}.member) and a.privilege_type = 'DELETE'
  loop
    execute format('grant select, insert, update, delete on %s to %s', pg_typeof(null::{schema}.held_key), reader);
  end loop;
end $body$;
"""
