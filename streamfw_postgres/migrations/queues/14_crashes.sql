-- title: crashes under locks

-- Unlogged, so that a write waits for no disk or standby, and appears in no publication.
create unlogged table {schema}.crash_record (
  scope text not null,
  name text not null,
  recovered int not null,
  attempt int not null,
  backend_pid int not null default pg_backend_pid(),
  written_at timestamptz not null default now(),
  primary key (scope, name)
) with (fillfactor = 30, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000);
