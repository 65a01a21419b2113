-- title: a message that was started keeps no new one out

-- An interrupted run and an uncounted retry use no attempt, but an inbox may have marked the message, and would skip it.
-- Both leave a marker in the column `headers`; see `streamfw.brokerkit.header_column`.
create or replace function {schema}.waiting_rows(ids_ bigint[], retries boolean, holds boolean) returns bigint[]
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set enable_bitmapscan = off set jit = off as $body$
declare
  waiting bigint[] := '{}';
begin
  waiting := array(
    select m.id from {schema}.message m where m.id = any(ids_) and m.token = 0 and pg_try_advisory_xact_lock_shared(hashint8extended(m.id, m.tableoid::bigint))
      and (retries or m.attempt = 0 and m.recovered = 0
        and (m.headers is null or position('"streamfw-last-error"'::bytea in m.headers) = 0 and position('"streamfw-interrupted"'::bytea in m.headers) = 0)
        and not exists (select from {schema}.claim_journal j where j.consumer = m.consumer and m.id = any(j.ids)))
    for update of m skip locked);
  if not holds then
    raise sqlstate 'SF001';
  end if;
  return waiting;
exception when sqlstate 'SF001' or serialization_failure then
  return waiting;
end $body$;
