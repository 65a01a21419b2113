-- title: lz4 for the bodies of messages

-- The change rewrites no row, but it needs the table's exclusive lock. So each migration changes only one table, and
-- cannot deadlock with a transaction that writes several. The setting lists only the methods that the server was built
-- with. A column whose method was chosen by hand keeps it.
create function {schema}.prefer_lz4(table_ regclass, variadic columns_ name[]) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $body$
declare
  column_name name;
begin
  if not exists (select from pg_settings where name = 'default_toast_compression' and 'lz4' = any(enumvals)) then
    return;
  end if;
  for column_name in
    select attname from pg_attribute where attrelid = table_ and attname = any(columns_) and attcompression = ''
  loop
    execute format('alter table %s alter column %I set compression lz4', table_, column_name);
  end loop;
end $body$;
comment on function {schema}.prefer_lz4 is
  'Compresses new values of these columns with lz4, if the server has it. The migrations call it for bodies and results.';

select {schema}.prefer_lz4('{schema}.message', 'headers', 'body');
