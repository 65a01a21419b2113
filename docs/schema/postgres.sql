-- The schema of streamfw on Postgres, for reading. `streamfw postgres migrate` creates it.
-- `make schema` generates this file from streamfw_postgres/migrations.

-- Tables

-- Claims by row locks that are in progress, so that the crash of a process counts as an attempt.
create table streamfw.claim_journal (
  consumer integer not null,
  token bigint not null,
  xid xid8 not null,
  ids bigint[] not null,
  PRIMARY KEY (consumer, token)
) with (autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=1000, autovacuum_vacuum_cost_delay=0);
comment on table streamfw.claim_journal is
  'One row a claim by row locks in progress: its transaction and the messages it holds. One whose transaction has ended
was abandoned; the next look at the queue counts a delivery for its messages and removes it.';

-- The queues and their groups. A publish stores one message for each group of its queue.
create table streamfw.consumer (
  id integer not null generated always as identity,
  queue text not null,
  grp text not null,
  owner_token bigint not null default 0,
  owner_until timestamp with time zone not null default '-infinity'::timestamp with time zone,
  created_at timestamp with time zone not null default now(),
  seen_at timestamp with time zone,
  paused_at timestamp with time zone,
  usual_priority integer not null default 0,
  fair_time integer not null default 1073741824,
  own_table text,
  founder boolean not null default false,
  PRIMARY KEY (id),
  UNIQUE (queue, grp)
) with (fillfactor=50);
CREATE UNIQUE INDEX consumer_founder ON streamfw.consumer USING btree (queue) WHERE founder;
comment on column streamfw.consumer.seen_at is
  'When a process last read this group, to the minute.';
comment on column streamfw.consumer.paused_at is
  'Since when no process claims messages of this group. Null: not paused.';
comment on column streamfw.consumer.usual_priority is
  'Priority of messages that were published without one. 1073741824: the queue is fair, and they get a turn.';
comment on column streamfw.consumer.fair_time is
  'The turn of the messages that were claimed last, to the second.';
comment on column streamfw.consumer.own_table is
  'The table that a subscriber reads under this name. While the queue has no group, a publish to it is refused.';
comment on column streamfw.consumer.founder is
  'True in one row of each queue, so that a transaction with an old snapshot cannot create the queue again.';
comment on table streamfw.consumer is
  'One row a queue and group. The group '''' holds what was published before any group; the first one takes it over.';

-- Working processes under locks or `Wal`, and after a crash the messages that they handle.
create unlogged table streamfw.crash_record (
  scope text not null,
  name text not null,
  recovered integer not null,
  attempt integer not null,
  backend_pid integer not null default pg_backend_pid(),
  written_at timestamp with time zone not null default now(),
  PRIMARY KEY (scope, name)
) with (fillfactor=30, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=1000);

-- Keys of ordered subscribers whose first message waits for a retry. Their later messages wait too.
create table streamfw.held_key (
  consumer integer not null,
  key_hash bigint not null,
  until timestamp with time zone not null,
  PRIMARY KEY (consumer, key_hash),
  FOREIGN KEY (consumer) REFERENCES streamfw.consumer(id) ON DELETE CASCADE
) with (autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=5000);
comment on table streamfw.held_key is
  'Keys of an ordered subscription whose first message waits for a retry in the table. Claims pass over them.';

-- Finished messages of queues that keep a history. Its partitions, one per day, come and go.
create table streamfw.history (
  queue text not null,
  grp text not null,
  message_id text not null,
  key text,
  outcome text not null,
  attempt integer not null,
  worker text not null,
  published_at timestamp with time zone not null,
  finished_at timestamp with time zone not null default clock_timestamp(),
  expires date not null
) partition by RANGE (expires);
CREATE INDEX history_finished ON ONLY streamfw.history USING btree (queue, finished_at);
CREATE INDEX history_message ON ONLY streamfw.history USING btree (message_id);
comment on table streamfw.history is
  'Finished messages of queues with history=, until the day in expires.';
alter table streamfw.history replica identity full;

-- The rows of `history` for whose day no partition exists.
create table streamfw.history_rest partition of streamfw.history DEFAULT;
alter table streamfw.history_rest replica identity full;

-- The inbox: ids of handled messages, by which duplicates are dropped.
create table streamfw.inbox (
  consumer text not null,
  message_id text not null,
  marked_at timestamp with time zone not null default clock_timestamp(),
  owner text,
  until timestamp with time zone,
  tags bigint[],
  keep interval,
  PRIMARY KEY (consumer, message_id)
) with (fillfactor=90, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=20000,
  autovacuum_vacuum_insert_scale_factor=0.2, autovacuum_vacuum_insert_threshold=100000);
CREATE INDEX inbox_expires ON streamfw.inbox USING btree ((((marked_at AT TIME ZONE 'UTC'::text) + keep))) WHERE (keep
  IS NOT NULL);
CREATE INDEX inbox_marked ON streamfw.inbox USING btree (marked_at);
CREATE INDEX inbox_without_keep ON streamfw.inbox USING btree (consumer, marked_at) WHERE (keep IS NULL);
CREATE TRIGGER keep BEFORE DELETE ON streamfw.inbox FOR EACH ROW WHEN ((((old.marked_at + old.keep) > now()) AND
  (strpos(current_query(), 'order by marked_at limit $2 for update'::text) > 0))) EXECUTE FUNCTION
  streamfw.inbox_keep();
comment on column streamfw.inbox.tags is
  'Hashes of the apps and brokers that have handled it. Null: all of them.';
comment on table streamfw.inbox is
  'Messages that a consumer has handled. owner and until: a claim of unfinished work, and when it expires.';

-- The state, progress and result of jobs, and their sets.
create table streamfw.job (
  id text collate "C" not null,
  name text not null,
  state text not null,
  round integer not null,
  owner text not null,
  attempt integer not null,
  error text not null,
  progress bytea,
  value bytea,
  started timestamp with time zone,
  tag text collate "C",
  created timestamp with time zone not null,
  changed timestamp with time zone not null,
  expires timestamp with time zone,
  history bytea,
  input bytea,
  PRIMARY KEY (id)
) with (autovacuum_vacuum_scale_factor=0.02, autovacuum_vacuum_threshold=10000);
CREATE INDEX job_expires ON streamfw.job USING btree (expires) WHERE (expires IS NOT NULL);
CREATE INDEX job_list ON streamfw.job USING btree (created, id) WHERE ((ascii(id) <> 32) AND (owner <> ' set'::text));
CREATE INDEX job_list_name ON streamfw.job USING btree ("left"(name, 255), created, id) WHERE (("left"(id, 1) <>
  ' '::text) AND (owner <> ' set'::text));
CREATE INDEX job_list_name_state ON streamfw.job USING btree ("left"(name, 255), state, created, id) WHERE (((substr(id,
  1, 1) <> ' '::text) AND (owner <> ' set'::text)) OR (state = 'running'::text));
CREATE INDEX job_list_state ON streamfw.job USING btree (state, created, id) WHERE (((strpos(id, ' '::text) <> 1) AND
  (owner <> ' set'::text)) OR (state ^@ 'running'::text));
CREATE INDEX job_list_task ON streamfw.job USING btree (substr(input, 10, (COALESCE(NULLIF(POSITION(('\x22'::bytea) IN
  (substr(input, 10, 255))), 0), 256) - 1)), state, created, id) WHERE ((name ^@ 'tasks.'::text) AND (substr(input, 1,
  9) = '\x7b227461736b223a22'::bytea));
CREATE INDEX job_tag ON streamfw.job USING btree (tag, state) WHERE (tag IS NOT NULL);
comment on column streamfw.job.history is
  'The attempts of a task, as JSON.';
comment on column streamfw.job.input is
  'The body of its message.';
comment on table streamfw.job is
  'One row per job or set. A member has its set as its tag, and neither expires until the set is closed.
A row whose id begins with a space reports the handler that runs for a job.';

-- The jobs that a process waits for, so that only their changes send a notification.
create unlogged table streamfw.job_waiter (
  id text collate "C" not null,
  pid integer not null,
  PRIMARY KEY (id, pid)
);
comment on table streamfw.job_waiter is
  'The session pid is notified when the job id or the report of its handler changes.';

-- The groups of shared readers. Each has a journal of who has taken and finished which message.
create table streamfw.journal (
  id integer not null generated always as identity,
  log text not null,
  grp text not null,
  PRIMARY KEY (id),
  UNIQUE (log, grp)
);
comment on table streamfw.journal is
  'One row per group of a shared reader.';

-- The entries of those journals.
create table streamfw.journal_row (
  number bigint not null,
  at bigint not null,
  journal integer not null,
  data bytea not null,
  PRIMARY KEY (journal, number)
) with (autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=10000);
comment on table streamfw.journal_row is
  'Requests, which each process of the group applies in order.';

-- Saved states of those journals, so that old entries can be deleted.
create table streamfw.journal_snapshot (
  number bigint not null,
  at bigint not null,
  journal integer not null,
  data bytea not null,
  PRIMARY KEY (journal, number),
  FOREIGN KEY (journal) REFERENCES streamfw.journal(id) ON DELETE CASCADE
);
comment on table streamfw.journal_snapshot is
  'The state of a group after a row. The last two are kept.';

-- The logs, whose messages stay after they are read, with their partitions and retention.
create table streamfw.log (
  id integer not null generated always as identity,
  name text not null,
  intake integer not null,
  keep double precision,
  starts bigint[] not null,
  PRIMARY KEY (id),
  FOREIGN KEY (intake) REFERENCES streamfw.consumer(id),
  UNIQUE (name)
);
comment on table streamfw.log is
  'keep: seconds, or null for ever. starts: the first address of each partition.';

-- Tokens of recent appends to a log, so that a repeated append is not stored twice.
create table streamfw.log_once (
  log integer not null,
  token text not null,
  message_id text not null,
  published_at timestamp with time zone not null,
  until timestamp with time zone not null,
  PRIMARY KEY (log, token),
  FOREIGN KEY (log) REFERENCES streamfw.log(id) ON DELETE CASCADE
);
CREATE INDEX log_once_until ON streamfw.log_once USING btree (log, until);
comment on table streamfw.log_once is
  'Tokens of recent appends. A message with such a token is not stored again.';

-- The messages of all logs.
create table streamfw.log_record (
  address bigint not null,
  key_hash bigint not null,
  published_at timestamp with time zone not null,
  stored_at timestamp with time zone not null,
  log integer not null,
  message_id text not null,
  key text,
  headers bytea,
  body bytea not null,
  PRIMARY KEY (log, address)
) with (autovacuum_vacuum_scale_factor=0.05);
comment on column streamfw.log_record.address is
  'The partition times 2^48, plus the offset.';

-- The processes that share an ordered or limited subscriber, and the share of each.
create table streamfw.member (
  consumer integer not null,
  token bigint not null,
  until timestamp with time zone not null,
  shards bigint not null default 0,
  permits integer not null default 0,
  since timestamp with time zone not null default clock_timestamp(),
  reserved integer,
  total integer,
  PRIMARY KEY (consumer, token),
  FOREIGN KEY (consumer) REFERENCES streamfw.consumer(id) ON DELETE CASCADE
) with (fillfactor=50, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=1000);
comment on column streamfw.member.reserved is
  'Not null: the row only reserves so many permits, and is no member. 0: its process waits for one.';
comment on column streamfw.member.total is
  'The number of permits that this member divides with the others.';
comment on table streamfw.member is
  'One row a process that shares an ordered or limited subscription. shards: one bit for each of 60 parts of the keys.
permits: how much of the limit it has.';

-- The messages of all queues, also delayed ones, dead letters and those of the outbox.
create table streamfw.message (
  id bigint not null generated always as identity,
  created_at timestamp with time zone not null default statement_timestamp(),
  run_at timestamp with time zone,
  lease_until timestamp with time zone not null default '-infinity'::timestamp with time zone,
  token bigint not null default 0,
  consumer integer not null,
  priority integer not null default 0,
  attempt integer not null default 0,
  recovered integer not null default 0,
  message_id text not null,
  key text,
  headers bytea,
  body bytea not null,
  xid xid8 default pg_current_xact_id(),
  unsure_turn boolean,
  wakes boolean,
  wakes_owner boolean,
  PRIMARY KEY (id)
) with (fillfactor=50, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=5000,
  autovacuum_vacuum_insert_scale_factor=0.2, autovacuum_vacuum_insert_threshold=100000,
  autovacuum_analyze_scale_factor=0.2, autovacuum_analyze_threshold=5000, autovacuum_vacuum_cost_delay=1);
CREATE INDEX message_arrived ON streamfw.message USING btree (consumer, xid) WHERE ((key IS NOT NULL) AND (xid IS NOT
  NULL));
CREATE INDEX message_due ON streamfw.message USING btree (consumer, run_at) WHERE (run_at IS NOT NULL);
CREATE INDEX message_ready ON streamfw.message USING btree (consumer, priority, id) WHERE (run_at IS NULL);
CREATE INDEX message_turn ON streamfw.message USING btree (consumer, COALESCE(key, ''::text), priority) WHERE (priority
  >= 1073741824);
CREATE CONSTRAINT TRIGGER wake AFTER INSERT ON streamfw.message DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN
  (new.wakes) EXECUTE FUNCTION streamfw.wake();
CREATE TRIGGER find_turn BEFORE INSERT OR UPDATE OF run_at ON streamfw.message FOR EACH ROW WHEN (((new.priority =
  1073741824) AND (new.run_at IS NULL))) EXECUTE FUNCTION streamfw.find_turn();
comment on column streamfw.message.token is
  'Whose lease it is: settling needs it. 0: nobody''s.';
comment on column streamfw.message.recovered is
  'How often a lease ended without a settlement. From 100: it was alone in its process then; from 1000: and survived.';
comment on column streamfw.message.xid is
  'The transaction that stored the row, or made it due.';
comment on column streamfw.message.unsure_turn is
  'Its publisher had an old snapshot, and may have missed earlier turns.';
comment on column streamfw.message.wakes is
  'The commit that stores the row wakes its subscribers.';
comment on column streamfw.message.wakes_owner is
  'Its wake-up stands for no other row.';
comment on table streamfw.message is
  'One row a message and group. run_at null: ready. A row is in work while lease_until is in the future.';

-- The groups that are paused in all their processes, also those of other brokers.
create table streamfw.pause (
  queue text not null,
  grp text not null,
  broker text not null,
  address text not null,
  consumer bigint,
  PRIMARY KEY (queue, grp, broker, address)
);
comment on column streamfw.pause.broker is
  'Empty, like address, for the groups of this database.';
comment on column streamfw.pause.consumer is
  'The row of the group in the standard table. If it is set, the pause ends when that row is no longer paused.';

-- The last report of each running process, for `streamfw status` and the dashboard.
create unlogged table streamfw.process (
  id text not null,
  seen_at timestamp with time zone not null default now(),
  report bytea not null,
  PRIMARY KEY (id)
) with (fillfactor=30);

-- How much of a rate limit each process has used.
create table streamfw.rate (
  name text not null,
  member text not null,
  noted timestamp with time zone not null,
  counts bigint[] not null,
  seconds double precision[] not null,
  until timestamp with time zone not null,
  PRIMARY KEY (name, member)
) with (autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=5000);
CREATE INDEX rate_until ON streamfw.rate USING btree (until);
comment on table streamfw.rate is
  'One row a rate (a hash of queue, group, period and key) and process.
counts[i] begins count for seconds[i] from noted.';

-- The processes that forward the outbox, and the brokers that they publish to.
create table streamfw.relay (
  queue text not null,
  app text not null,
  target text not null,
  grp text not null,
  aliases text[] not null,
  consumer integer,
  since timestamp with time zone not null default clock_timestamp(),
  alive_until timestamp with time zone not null,
  PRIMARY KEY (queue, app, target, grp)
) with (fillfactor=50);
comment on table streamfw.relay is
  'The relays of outboxes, and the brokers that they publish to. consumer null: it reads the write-ahead log.';

-- When each schedule was last due, so that only one process fires it.
create table streamfw.schedule (
  name text not null,
  fired double precision not null,
  rule text,
  PRIMARY KEY (name)
);
comment on column streamfw.schedule.rule is
  'The interval or expression of the process that started last.';
comment on table streamfw.schedule is
  'When periodic work was last due, in seconds since 1970.';

-- The earlier replication slots of a change reader whose number of shards has changed.
create table streamfw.shard_handover (
  slot text not null,
  first_slot text not null,
  shard integer not null,
  shards integer not null,
  system bigint not null,
  position pg_lsn not null,
  passed boolean not null default false,
  PRIMARY KEY (slot)
);
comment on table streamfw.shard_handover is
  'The slots from before the last change of a number of shards. passed: their changes before position are settled.';

-- What each replication slot has published, so that a gap in the changes is noticed.
create table streamfw.slot_record (
  slot text not null,
  published jsonb not null,
  noted_at pg_lsn not null,
  gaps jsonb not null default '{}'::jsonb,
  lineage jsonb,
  PRIMARY KEY (slot)
);
comment on column streamfw.slot_record.gaps is
  'Why changes may be missed, and since when, until that is accepted.';
comment on column streamfw.slot_record.lineage is
  'The cluster, timeline and server on which the slot was last read.';
comment on table streamfw.slot_record is
  'The publication of each replication slot as its reader last saw it. noted_at: the slot existed at this position.';

-- The queues of the SQS server, and their attributes. Their messages are in logs.
create table streamfw.sqs_queue (
  name text collate "C" not null,
  log integer,
  definition text not null,
  dead_letter text,
  moving boolean not null default false,
  created_at timestamp with time zone not null default now(),
  deleted_at timestamp with time zone,
  start timestamp with time zone,
  PRIMARY KEY (name),
  FOREIGN KEY (log) REFERENCES streamfw.log(id) ON DELETE SET NULL,
  UNIQUE (log)
);
comment on table streamfw.sqs_queue is
  'A row without a log is a deleted queue. start: where the group begins, in a log that has outlived an earlier queue.';

-- How far groups have read streams of RabbitMQ. Only `PostgresOffsets` creates this table.
create table streamfw.stream_offset (
  vhost text not null,
  stream text not null,
  grp text not null,
  next_offset bigint,
  token bigint not null,
  number bigint not null default 0,
  updated_at timestamp with time zone not null default now(),
  witness text,
  PRIMARY KEY (vhost, stream, grp)
) with (fillfactor=50, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=1000,
  autovacuum_vacuum_cost_delay=0);
comment on table streamfw.stream_offset is
  'How far groups have read streams of RabbitMQ: next_offset is the one to read next, token is whose row it is, witness is a message before it, by which the stream is known.';

-- How far the existing rows of a table were read, for subscribers to its changes that want them too.
create table streamfw.table_copy (
  slot text not null,
  table_name text not null,
  started_at timestamp with time zone not null default clock_timestamp(),
  after text[],
  finished boolean not null default false,
  origin text,
  shape text,
  slot_seen_at pg_lsn,
  PRIMARY KEY (slot, table_name)
);
comment on column streamfw.table_copy.origin is
  'The oids of the table and of its entry in the publication.';
comment on column streamfw.table_copy.shape is
  'The key and the columns of the last handled rows.';
comment on column streamfw.table_copy.slot_seen_at is
  'A position of the log at which the slot existed.';
comment on table streamfw.table_copy is
  'Tables whose rows a subscriber gets besides their changes. after: the key of the last row that was handled.';

-- Always empty. Its trigger wakes the subscribers of your own tables at a commit.
create unlogged table streamfw.table_wake (
  consumer integer not null,
  queue text not null,
  run_at timestamp with time zone
);
CREATE CONSTRAINT TRIGGER wake AFTER INSERT ON streamfw.table_wake DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE
  FUNCTION streamfw.table_woken();
comment on table streamfw.table_wake is
  'Always empty. Its trigger wakes the subscribers of other tables.';

-- Messages to other brokers that are published again until a consumer has acknowledged them.
create table streamfw.tracked (
  message_id text not null,
  broker text not null,
  due_at timestamp with time zone not null,
  created_at timestamp with time zone not null default clock_timestamp(),
  key text,
  headers bytea,
  body bytea not null,
  receipt text not null default '1'::text,
  PRIMARY KEY (message_id, receipt)
) with (fillfactor=80, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_threshold=5000,
  autovacuum_vacuum_cost_delay=1);
CREATE INDEX tracked_due ON streamfw.tracked USING btree (broker, due_at);
comment on column streamfw.tracked.receipt is
  'Tells apart messages with one id to different names or brokers.';
comment on table streamfw.tracked is
  'Messages to other brokers that no consumer has acknowledged yet. due_at: when they are published again.';

-- The keys of unique messages, and the rows that wait under each key.
create table streamfw.unique_key (
  queue text not null,
  key text not null,
  message_id text not null default ''::text,
  ids bigint[] not null default '{}'::bigint[],
  until timestamp with time zone not null default '-infinity'::timestamp with time zone,
  pending bigint[],
  replacing boolean not null default false,
  replaced bigint[],
  PRIMARY KEY (queue, key)
);
CREATE CONSTRAINT TRIGGER merge_unique AFTER UPDATE ON streamfw.unique_key DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
  WHEN ((new.pending IS NOT NULL)) EXECUTE FUNCTION streamfw.merge_unique();
comment on column streamfw.unique_key.pending is
  'Rows of the open transaction, which its commit merges with ids.';
comment on column streamfw.unique_key.replaced is
  'Rows that the commit of the open transaction may replace.';
comment on table streamfw.unique_key is
  'Keys of unique messages. ids: their rows. until: they count as waiting until then, even if they are done.';

-- A count of recent commits, so that only some of them notify the subscribers.
create sequence streamfw.wake_state;
grant usage on sequence streamfw.wake_state to public;

-- The applied migrations of the part `history`.
create table streamfw.history_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `inbox`.
create table streamfw.inbox_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `jobs_details`.
create table streamfw.jobs_details_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `jobs_lists`.
create table streamfw.jobs_lists_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `jobs`.
create table streamfw.jobs_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `jobs_tasks`.
create table streamfw.jobs_tasks_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `journal`.
create table streamfw.journal_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `log`.
create table streamfw.log_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `queues`.
create table streamfw.migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `pauses`.
create table streamfw.pauses_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `processes`.
create table streamfw.processes_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `rates`.
create table streamfw.rates_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `relays`.
create table streamfw.relays_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `schedules`.
create table streamfw.schedules_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `shards`.
create table streamfw.shards_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `slots`.
create table streamfw.slots_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `sqs`.
create table streamfw.sqs_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `stream_offset`.
create table streamfw.stream_offset_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `table_copies`.
create table streamfw.table_copies_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `table_wakes`.
create table streamfw.table_wakes_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `tracked`.
create table streamfw.tracked_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);

-- The applied migrations of the part `unique`.
create table streamfw.unique_migration (
  version integer not null,
  title text not null,
  compatible_from integer not null,
  applied_at timestamp with time zone not null default clock_timestamp(),
  PRIMARY KEY (version)
);
grant select on table streamfw.unique_migration to public;

-- Functions and procedures

CREATE OR REPLACE FUNCTION streamfw.await_jobs(added_ text[], removed_ text[], is_first_ boolean)
 RETURNS void
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
begin
  if is_first_ then
    delete from "streamfw".job_waiter where (id, pid) in (
      select w.id, w.pid from "streamfw".job_waiter w
      where w.pid = pg_backend_pid() or w.pid not in (select a.pid from pg_stat_activity a)
      for update skip locked);
  end if;
  delete from "streamfw".job_waiter where id = any(removed_) and pid = pg_backend_pid();
  insert into "streamfw".job_waiter select unnest(added_), pg_backend_pid() on conflict do nothing;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.ensure_queue(queue_ text)
 RETURNS void
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
begin
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  if not exists (select from "streamfw".consumer c where c.queue = queue_) then
    insert into "streamfw".consumer (queue, grp, founder) values (queue_, '', true) on conflict do nothing;
  end if;
end $function$;
comment on routine streamfw.ensure_queue is
  'Makes a queue known, so that what is published to it is kept.';

CREATE OR REPLACE FUNCTION streamfw.find_turn()
 RETURNS trigger
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  now_at int := (select c.fair_time from "streamfw".consumer c where c.id = new.consumer);
begin
  new.priority := 1 + least(2147483646, coalesce((
    select m.priority from "streamfw".message m
    where m.consumer = new.consumer and coalesce(m.key, '') = coalesce(new.key, '')
      and m.priority >= 1073741824 and m.priority > now_at
    order by m.priority desc limit 1), now_at));
  new.unsure_turn := nullif(current_setting('transaction_isolation') <> 'read committed', false);
  return new;
end $function$;
revoke execute on routine streamfw.find_turn() from public;

CREATE OR REPLACE FUNCTION streamfw.first_groups(queue_ text)
 RETURNS TABLE(id integer, usual_priority integer)
 LANGUAGE plpgsql
 STRICT ROWS 1
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
begin
  if not exists (select from "streamfw".consumer c where c.queue = queue_) then
    return;
  end if;
  perform pg_advisory_xact_lock_shared(hashtextextended(queue_, 7380));
  return query select c.id, c.usual_priority from "streamfw".consumer c where c.queue = queue_ and c.grp <> '';
  if found then
    return;
  end if;
  -- Without a condition on the name, because a single group may have taken over the row since the last statement.
  return query select c.id, c.usual_priority from "streamfw".consumer c where c.queue = queue_;
  if current_setting('transaction_isolation') in ('repeatable read', 'serializable') then
    insert into "streamfw".consumer (id, queue, grp) overriding system value
    select c.id, c.queue, c.grp from "streamfw".consumer c where c.queue = queue_ on conflict do nothing;
    if found then
      raise serialization_failure using message = format('could not serialize access: queue %L was removed', queue_);
    end if;
  end if;
end $function$;
comment on routine streamfw.first_groups is
  'The groups that get a message, for a statement that has found no named one. Several groups start after the commit.';

CREATE OR REPLACE FUNCTION streamfw.header_seconds(headers bytea, name text)
 RETURNS numeric
 LANGUAGE plpgsql
 IMMUTABLE
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
begin
  return substring(encode(headers, 'escape')
    from '(?:[{,]"' || name || '":|[[]"' || name || '",)"([0-9]+(?:[.][0-9]+)?(?:e-[0-9][0-9]?)?)"');
end $function$;

CREATE OR REPLACE FUNCTION streamfw.inbox_keep()
 RETURNS trigger
 LANGUAGE plpgsql
AS $function$begin return null; end$function$;

CREATE OR REPLACE FUNCTION streamfw.journal_add(journal_ integer, seen bigint, stamp bigint, new bytea, OUT mine bigint,
  OUT times bigint[], OUT unseen bytea[])
 RETURNS record
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '50ms'
AS $function$
declare
  moment bigint;
  r record;
  locked text;
begin
  if new is not null then
    locked := pg_advisory_xact_lock(hashtextextended('"streamfw".journal', journal_));
  end if;
  for r in select j.number, j.at, j.data from "streamfw".journal_row j
    where j.journal = journal_ and j.number >= seen order by j.number
  loop
    if r.number = seen and r.at = stamp then
      unseen := array[]::bytea[];
    elsif r.number = mine then
      times := array_append(times, r.at);
      unseen := array_append(unseen, r.data);
    else
      mine := null;
      exit;
    end if;
    mine := r.number + 1;
  end loop;
  if mine is null then
    times := null;
    return;
  end if;
  moment := (date_part('epoch', clock_timestamp()) * 1000000)::bigint;
  times := array_append(times, moment);
  if new is not null then
    insert into "streamfw".journal_row values (mine, moment, journal_, new);
  end if;
end $function$;
comment on routine streamfw.journal_add is
  'Returns the rows after `seen`. The last of `times` is the present, and that of the new row if one is given.';

CREATE OR REPLACE PROCEDURE streamfw.journal_append(IN journal_ integer, IN seen bigint, IN stamp bigint, IN new bytea,
  INOUT times bigint[], INOUT unseen bytea[])
 LANGUAGE plpgsql
AS $procedure$
declare
  added record;
  touched boolean;
  setting text;
begin
  if pg_catalog.current_setting('transaction_isolation') operator(pg_catalog.<>) 'read committed' then
    commit;
    set transaction isolation level read committed;
  end if;
  added := "streamfw".journal_add(journal_, seen, stamp, new);
  times := added.times;
  unseen := added.unseen;
  setting := pg_catalog.set_config('synchronous_commit', 'off', true);
  commit;
  touched := "streamfw".journal_touch(journal_, added.mine);
  commit;
end $procedure$;

CREATE OR REPLACE FUNCTION streamfw.journal_create(log_ text, grp_ text)
 RETURNS integer
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
declare
  new_id int;
begin
  insert into "streamfw".journal (log, grp) select log_, grp_
  where not exists (select from "streamfw".journal where log = log_ and grp = grp_)
  on conflict do nothing returning id into new_id;
  if new_id is null then
    return (select id from "streamfw".journal where log = log_ and grp = grp_);
  end if;
  with first as (insert into "streamfw".journal_row values (0, (date_part('epoch', clock_timestamp()) * 1000000)::bigint, new_id, '') returning *)
  insert into "streamfw".journal_snapshot select * from first;
  return new_id;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.journal_drop(journal_ integer)
 RETURNS void
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
begin
  perform pg_advisory_xact_lock(hashtextextended('"streamfw".journal', journal_));
  delete from "streamfw".journal where id = journal_;
  delete from "streamfw".journal_row where journal = journal_;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.journal_save(journal_ integer, seen bigint, stamp bigint, state bytea)
 RETURNS void
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
declare
  previous bigint;
begin
  perform from "streamfw".journal where id = journal_ for no key update;
  previous := (select max(number) from "streamfw".journal_snapshot where journal = journal_);
  if previous < seen and exists (select from "streamfw".journal_row r where r.journal = journal_ and r.number = seen and r.at = stamp) then
    insert into "streamfw".journal_snapshot values (seen, stamp, journal_, state);
    delete from "streamfw".journal_snapshot where journal = journal_ and number < previous;
    delete from "streamfw".journal_row where journal = journal_ and number < previous;
  end if;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.journal_touch(journal_ integer, mine bigint)
 RETURNS boolean
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET lock_timeout TO '0'
AS $function$
begin
  perform from "streamfw".journal_row r where r.journal = journal_ and r.number = mine for key share;
  return found;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.keep_history(days integer)
 RETURNS void
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET lock_timeout TO '1s'
AS $function$
declare
  part regclass;
begin
  if not has_table_privilege(
    coalesce(nullif(current_setting('role'), 'none'), session_user), '"streamfw".history', 'delete'
  ) then
    raise insufficient_privilege using message = 'permission denied for table history';
  end if;
  if days not between 1 and 3650 then
    raise invalid_parameter_value using message = 'a history is kept for 1 to 3,650 days';
  end if;
  if not pg_try_advisory_xact_lock(7377, 2) then
    return;
  end if;
  perform "streamfw".rotate_history(days);
  for part in
    select c.oid from pg_inherits i join pg_class c on c.oid = i.inhrelid
    where i.inhparent = '"streamfw".history'::regclass and c.relreplident <> 'f' and pg_has_role(c.relowner, 'usage')
  loop
    begin
      execute format('lock table %1$s nowait; alter table %1$s replica identity full', part);
    exception when lock_not_available then null;
    end;
  end loop;
end $function$;
comment on routine streamfw.keep_history is
  'Runs rotate_history for any role that may delete from the history.';

CREATE OR REPLACE FUNCTION streamfw.late_sequences()
 RETURNS TABLE(name text, next_id bigint, highest_id bigint)
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET lock_timeout TO '200ms'
AS $function$
declare
  table_name text;
  is_used boolean;
begin
  foreach table_name in array array[
    '"streamfw".consumer', '"streamfw".journal', '"streamfw".log', '"streamfw".message'
  ] loop
    continue when to_regclass(table_name) is null;
    begin
      name := pg_get_serial_sequence(table_name, 'id');
      -- The sequence is read after the snapshot was taken, so a concurrent publish cannot make it look behind.
      execute format('select (select max(id) from %s), last_value + is_called::int, is_called from %s',
        table_name, name)
      into highest_id, next_id, is_used;
      -- A unique key still lists the ids of finished messages, and would take a new message for its own.
      if not is_used and table_name = '"streamfw".message' and to_regclass('"streamfw".unique_key') is not null then
        highest_id := greatest(highest_id, (select max(i) from "streamfw".unique_key u, unnest(u.ids) i));
      end if;
      if next_id <= highest_id then
        return next;
      end if;
    exception when lock_not_available or insufficient_privilege then
      continue;
    end;
  end loop;
end $function$;
comment on routine streamfw.late_sequences is
  'The sequences whose next id is not above the ids that are in use.';

CREATE OR REPLACE FUNCTION streamfw.log_admit(log_ integer)
 RETURNS void
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '50ms'
AS $function$
declare
  l "streamfw".log;
  ends bigint[];
  ages boolean;
  earliest timestamptz;
begin
  select * into strict l from "streamfw".log where id = log_;
  if not "streamfw".log_behind(l.intake) then
    return;
  end if;
  l := "streamfw".log_locked(log_);
  ends := "streamfw".log_ends(l);
  ages := exists (select from "streamfw".sqs_queue q where q.log = log_);
  earliest := case when not ages then clock_timestamp() else (
    select max((select r.stored_at from "streamfw".log_record r where r.log = log_ and r.address = e - 1))
    from unnest(ends) e) end;
  with due as (
    select m.id, m.run_at, octet_length(m.body) as size from "streamfw".message m
    where m.consumer = l.intake and m.run_at <= statement_timestamp() order by m.run_at limit 5000
    for update skip locked),
  ready as (
    select m.id, m.created_at, octet_length(m.body) as size from "streamfw".message m
    where m.consumer = l.intake and m.run_at is null order by m.priority, m.id limit 5000 for update skip locked),
  merged as (
    select * from due union all
    select id, case when ages then max(created_at) over (order by id) end, size from ready order by 2, 1 limit 5000),
  sized as (select id, sum(size) over (order by run_at, id) - size as before from merged),
  gone as (
    delete from "streamfw".message m where m.id = any(array(select id from sized where before < 33554432))
    returning m.id, m.run_at, m.created_at, m.message_id, m.key, m.headers, m.body),
  arriving as (
    select *, (hashtextextended(coalesce(key, message_id), 0) & 32767)::int % cardinality(ends) as part,
      coalesce(run_at, case when ages then max(created_at) filter (where run_at is null) over (order by id) end) as at
    from gone)
  insert into "streamfw".log_record (address, key_hash, published_at, stored_at, log, message_id, key, headers, body)
  select ends[a.part + 1] + row_number() over (partition by a.part order by a.at, a.id) - 1,
    coalesce(hashtextextended(a.key, 0) & -32768, 0) | a.part, a.created_at,
    greatest(earliest, case when ages then least(a.at, statement_timestamp()) end), l.id, a.message_id, a.key,
    a.headers, a.body
  from arriving a;
end $function$;

CREATE OR REPLACE PROCEDURE streamfw.log_append(IN log_ integer, IN ids text[], IN keys text[], IN headers bytea[], IN
  bodies bytea[], IN delays double precision[], IN tokens text[], IN once double precision, INOUT at timestamp with time
  zone, INOUT repeats integer[], INOUT first_ids text[], INOUT first_times timestamp with time zone[])
 LANGUAGE plpgsql
AS $procedure$
begin
  if pg_catalog.current_setting('transaction_isolation') operator(pg_catalog.<>) 'read committed' then
    commit;
    set transaction isolation level read committed;
  end if;
  select * into at, repeats, first_ids, first_times
  from "streamfw".log_store(log_, ids, keys, headers, bodies, delays, tokens, once);
  commit;
end $procedure$;

CREATE OR REPLACE FUNCTION streamfw.log_behind(intake integer)
 RETURNS boolean
 LANGUAGE plpgsql
 STABLE
AS $function$
begin
  return (select true from "streamfw".message m where m.consumer = intake and m.run_at is null
      order by m.priority, m.id limit 1) is not null
    or (select true from "streamfw".message m where m.consumer = intake and m.run_at <= statement_timestamp()
      order by m.run_at limit 1) is not null;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.log_create(name_ text, partitions integer DEFAULT NULL::integer, keep_ double
  precision DEFAULT NULL::double precision)
 RETURNS streamfw.log
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
declare
  intake_ int := "streamfw".register_group(name_, 'streamfw.log');
  l "streamfw".log;
begin
  select * into l from "streamfw".log where name = name_;
  if not found then
    insert into "streamfw".log (name, intake, keep, starts)
    values (name_, intake_, keep_, array(select p::bigint << 48 from generate_series(0, coalesce(partitions, 1) - 1) p))
    returning * into l;
  elsif cardinality(l.starts) = coalesce(partitions, cardinality(l.starts)) then
    update "streamfw".log set intake = intake_, keep = coalesce(keep_, keep) where id = l.id returning * into l;
  end if;
  return l;
end $function$;
comment on routine streamfw.log_create is
  'Creates a log, or sets its retention in seconds.';

CREATE OR REPLACE FUNCTION streamfw.log_ends(l streamfw.log)
 RETURNS bigint[]
 LANGUAGE plpgsql
 STABLE
AS $function$
begin
  return array(
    select coalesce((select r.address + 1 from "streamfw".log_record r
      where r.log = l.id and r.address between s and (s | 281474976710655) order by r.address desc limit 1), s)
    from unnest(l.starts) s);
end $function$;

CREATE OR REPLACE FUNCTION streamfw.log_find(log_ integer, moment timestamp with time zone)
 RETURNS bigint[]
 LANGUAGE plpgsql
 STABLE
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
declare
  l "streamfw".log;
  low bigint;
  high bigint;
  middle bigint;
  places bigint[];
begin
  select * into strict l from "streamfw".log where id = log_;
  for low, high in select * from unnest(l.starts, "streamfw".log_ends(l)) loop
    middle := low;
    while low < high loop
      if (select r.stored_at from "streamfw".log_record r where r.log = log_ and r.address >= middle
          order by r.address limit 1) < moment then
        low := middle + 1;
      else
        high := middle;
      end if;
      middle := low + (high - low) / 2;
    end loop;
    places := places || low;
  end loop;
  return places;
end $function$;
comment on routine streamfw.log_find is
  'The first address of each partition that was stored at a time or later.';

CREATE OR REPLACE FUNCTION streamfw.log_hashes(log_ integer, first bigint, behind bigint)
 RETURNS bytea
 LANGUAGE plpgsql
 STABLE
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
declare
  hashes bytea := (select coalesce(string_agg(int8send(x.key_hash), ''), '') from (
    select r.key_hash from "streamfw".log_record r where r.log = log_ and r.address >= first and r.address < behind
    order by r.address) x);
begin
  if length(hashes) = 8 * (behind - first) then
    return hashes;
  end if;
  -- Rows were deleted. They count as messages without a key, and their reader finds them gone.
  return (select coalesce(string_agg(int8send(coalesce(
      (select r.key_hash from "streamfw".log_record r where r.log = log_ and r.address = a), a >> 48)), ''), '')
    from generate_series(first, behind - 1) a);
end $function$;

CREATE OR REPLACE FUNCTION streamfw.log_locked(log_ integer)
 RETURNS streamfw.log
 LANGUAGE plpgsql
AS $function$
declare
  l "streamfw".log;
begin
  perform pg_advisory_xact_lock(hashtextextended('"streamfw".log', log_));
  select * into strict l from "streamfw".log where id = log_;
  return l;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.log_look(log_ integer, positions bigint[], most integer, OUT starts bigint[], OUT
  ends bigint[], OUT hashes bytea[], OUT due double precision, OUT paused boolean, OUT keep double precision)
 RETURNS record
 LANGUAGE plpgsql
 STABLE
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '50ms'
AS $function$
declare
  l "streamfw".log;
begin
  select * into strict l from "streamfw".log where id = log_;
  starts := l.starts;
  keep := l.keep;
  ends := "streamfw".log_ends(l);
  hashes := array(
    select case when x.first < x.e and most > 0
      then "streamfw".log_hashes(log_, x.first, least(x.e, x.first + greatest(least(most, 100), most / x.busy))) end
    from (select greatest(s, p) as first, e, count(*) filter (where greatest(s, p) < e) over () as busy
      from unnest(starts, ends, positions) u (s, e, p)) x);
  select c.paused_at is not null, case when "streamfw".log_behind(l.intake) then 0 else date_part('epoch',
    (select min(m.run_at) from "streamfw".message m where m.consumer = l.intake) - clock_timestamp()) end
  into paused, due from "streamfw".consumer c where c.id = l.intake;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.log_store(log_ integer, ids text[], keys text[], headers_ bytea[], bodies bytea[],
  delays double precision[], tokens text[], once double precision, OUT at timestamp with time zone, OUT repeats
  integer[], OUT first_ids text[], OUT first_times timestamp with time zone[])
 RETURNS record
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '50ms'
AS $function$
declare
  l "streamfw".log := "streamfw".log_locked(log_);
  behind boolean := "streamfw".log_behind(l.intake);
  ends bigint[];
begin
  if behind then
    perform "streamfw".log_admit(log_);
    behind := "streamfw".log_behind(l.intake);
  end if;
  at := clock_timestamp();
  if tokens is not null then
    insert into "streamfw".log_once as o (log, token, message_id, published_at, until)
    select distinct on (u.token) log_, u.token, u.id, at + u.n * interval '1 us', at + once * interval '1 s'
    from unnest(tokens, ids) with ordinality u (token, id, n) where u.token is not null order by u.token, u.n
    on conflict (log, token) do update
      set message_id = excluded.message_id, published_at = excluded.published_at, until = excluded.until
      where o.until <= at;
    select array_agg(u.n), array_agg(o.message_id), array_agg(o.published_at) into repeats, first_ids, first_times
    from unnest(tokens) with ordinality u (token, n) cross join lateral (
      select * from "streamfw".log_once o where (o.log, o.token) >= (log_, u.token) order by o.log, o.token limit 1) o
    where u.token is not null and o.published_at <> at + u.n * interval '1 us';
  end if;
  repeats := coalesce(repeats, array[]::int[]);
  if not behind then
    ends := "streamfw".log_ends(l);
    with arriving as (
      select *, at + n * interval '1 us' as published_at
      from unnest(ids, keys, headers_, bodies, delays) with ordinality u (message_id, key, headers, body, delay, n)
      where coalesce(delay, 0) = 0 and n <> all(repeats))
  insert into "streamfw".log_record (address, key_hash, published_at, stored_at, log, message_id, key, headers, body)
  select ends[a.part + 1] + row_number() over (partition by a.part order by a.n) - 1,
    coalesce(hashtextextended(a.key, 0) & -32768, 0) | a.part, a.published_at, clock_timestamp(), l.id, a.message_id,
    a.key, a.headers, a.body
  from (select *, (hashtextextended(coalesce(key, message_id), 0) & 32767)::int % cardinality(ends) as part
    from arriving) a;
  end if;
  if behind or delays is not null
    or exists (select from "streamfw".consumer c where c.queue = l.name and c.id <> l.intake) then
    insert into "streamfw".message (consumer, created_at, run_at, priority, message_id, key, headers, body)
    select c.id, at + u.n * interval '1 us', at + u.n * interval '1 us' + nullif(u.delay, 0) * interval '1 s',
      c.usual_priority, u.message_id, u.key, u.headers, u.body
    from unnest(ids, keys, headers_, bodies, delays) with ordinality u (message_id, key, headers, body, delay, n)
    join "streamfw".consumer c on c.queue = l.name and c.grp <> '' and (behind or u.delay > 0 or c.id <> l.intake)
    where u.n <> all(repeats) order by u.n;
  end if;
end $function$;

CREATE OR REPLACE PROCEDURE streamfw.log_survey(IN log_ integer, IN positions bigint[], IN most integer, INOUT starts
  bigint[], INOUT ends bigint[], INOUT hashes bytea[], INOUT due double precision, INOUT paused boolean, INOUT keep
  double precision)
 LANGUAGE plpgsql
AS $procedure$
begin
  if pg_catalog.current_setting('transaction_isolation') operator(pg_catalog.<>) 'read committed' then
    commit;
    set transaction isolation level read committed;
  end if;
  if most::boolean then
    perform "streamfw".log_admit(log_);
    commit;
  end if;
  select * into starts, ends, hashes, due, paused, keep from "streamfw".log_look(log_, positions, most);
end $procedure$;

CREATE OR REPLACE FUNCTION streamfw.log_trim(log_ integer, before bigint[])
 RETURNS boolean
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
declare
  l "streamfw".log := "streamfw".log_locked(log_);
  room bigint := 5000;
  step bigint;
begin
  before := coalesce(before,
    case when l.keep < 1e10 then "streamfw".log_find(log_, now() - l.keep * interval '1 s') end, l.starts);
  for p in 1..cardinality(l.starts) loop
    step := least(room, before[p] - l.starts[p]);
    continue when step <= 0;
    delete from "streamfw".log_record r
    where r.log = log_ and r.address >= l.starts[p] and r.address < l.starts[p] + step;
    l.starts[p] := l.starts[p] + step;
    room := room - step;
  end loop;
  update "streamfw".log set starts = l.starts where id = log_ and starts <> l.starts;
  delete from "streamfw".log_once where ctid = any(array(
    select o.ctid from "streamfw".log_once o where o.log = log_ and o.until < now() order by o.until limit 5000));
  get diagnostics step = row_count;
  return room = 0 or step = 5000;
end $function$;
comment on routine streamfw.log_trim is
  'Deletes some records before these addresses, or with null beyond the retention. True: call it again.';

CREATE OR REPLACE FUNCTION streamfw.make_fair(consumer_ integer)
 RETURNS void
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_hashjoin TO 'off'
 SET enable_mergejoin TO 'off'
AS $function$
declare
  now_at int;
begin
  perform pg_advisory_xact_lock(hashtextextended(consumer_::text, 7378));
  select c.fair_time into now_at from "streamfw".consumer c where c.id = consumer_ and c.usual_priority = 0;
  if not found then
    return;
  end if;
  with waiting as materialized (
    select q.id, q.key from "streamfw".message q
    where q.consumer = consumer_ and q.run_at is null and (q.priority = 0 or q.priority >= 1073741824)
      and q.lease_until < now() for no key update skip locked)
  update "streamfw".message m set priority = least(2147483647, now_at + w.place), xid = default
  from (select id, row_number() over (partition by coalesce(key, '') order by id) as place from waiting) w
  where m.id = w.id;
  update "streamfw".message m set priority = 1073741824 where m.id = any(array(
    select q.id from "streamfw".message q where q.consumer = consumer_ and q.run_at is not null and q.priority = 0
    for no key update skip locked));
  update "streamfw".consumer c set usual_priority = 1073741824 where c.id = consumer_;
end $function$;
comment on routine streamfw.make_fair is
  'Makes a group fair, and gives turns to the messages that it has.';

CREATE OR REPLACE FUNCTION streamfw.merge_unique()
 RETURNS trigger
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
AS $function$
declare
  known "streamfw".unique_key;
  fresh "streamfw".message;
  waiting bigint[];
  place bigint;
begin
  select * into known from "streamfw".unique_key u where u.queue = new.queue and u.key = new.key;
  if known.pending is null then
    return null;
  end if;
  waiting := "streamfw".waiting_rows(coalesce(known.replaced, known.ids), known.replacing, true);
  for fresh in select * from "streamfw".message m where m.id = any(known.pending) loop
    place := (select max(w.id) from unnest(waiting) w (id)
      where (select m.consumer from "streamfw".message m where m.id = w.id) = fresh.consumer);
    if known.replacing then
      update "streamfw".held_key h set until = now() from "streamfw".message m
      where m.id = any(waiting) and m.consumer = fresh.consumer and h.consumer = m.consumer and h.key_hash = hashtextextended(m.key, 0) and m.run_at is null
  and (m.attempt > 0 or position('"streamfw-last-error"'::bytea in m.headers) > 0) and not exists (
    select from "streamfw".message e where e.consumer = h.consumer and e.run_at is null
      and (e.priority, e.id) < (m.priority, m.id) and e.key = m.key and (e.attempt > 0 or position('"streamfw-last-error"'::bytea in e.headers) > 0) offset 0);
      update "streamfw".message m set created_at = greatest(fresh.created_at, m.created_at + interval '1 microsecond'),
        attempt = 0, recovered = 0,
        message_id = fresh.message_id, headers = fresh.headers, body = fresh.body
      where m.id = place and coalesce(m.run_at, fresh.run_at) is null and m.key is not distinct from fresh.key
        and least(m.priority, 1073741824) = least(fresh.priority, 1073741824)
        and (m.key is null or (
          select count(*) < 2000 and count(*) filter (where x.key = m.key and x.id < fresh.id) = 0 from (
            select n.id, n.key from "streamfw".message n
            where n.consumer = m.consumer and n.run_at is null and (n.priority, n.id) > (m.priority, m.id)
              and n.priority <= greatest(m.priority, fresh.priority)
            order by n.priority, n.id limit 2000) x))
      returning m.id into place;
      delete from "streamfw".message m
      where m.id = any(waiting) and m.consumer = fresh.consumer and m.id is distinct from place;
    else
      update "streamfw".message m set created_at = m.created_at + interval '1 microsecond' where m.id = place;
    end if;
    if place is null then
      known.ids := known.ids || fresh.id;
      known.message_id := fresh.message_id;
    else
      delete from "streamfw".message m where m.id = fresh.id;
    end if;
  end loop;
  update "streamfw".unique_key u set ids = known.ids, message_id = known.message_id, pending = null, replaced = null
  where u.queue = new.queue and u.key = new.key;
  return null;
end $function$;
revoke execute on routine streamfw.merge_unique() from public;

create function streamfw.must_wake(consumer int) returns boolean language sql return
  (nextval('streamfw.wake_state') # ((date_part('epoch', clock_timestamp()) * 20)::bigint << 40)
    # 1099511562240) & ((65536::bigint << consumer % 24) | 4611684918915760128) <> 0;

CREATE OR REPLACE FUNCTION streamfw.notify_job_waiters(ids_ text[])
 RETURNS void
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
begin
  if not exists (select from "streamfw".job_waiter) then
    return;
  end if;
  perform pg_notify('streamfw_jobs_' || w.pid, w.id) from "streamfw".job_waiter w
  where w.id = any(array(select case when starts_with(i, ' run ') then substr(i, 6) else i end from unnest(ids_) i))
    and pg_notification_queue_usage() < 0.5;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.owner_of(consumer_ integer, key_ text)
 RETURNS text
 LANGUAGE plpgsql
 STABLE SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
begin
  return coalesce((select '_' || (-m.token >> 32) from "streamfw".member m where m.consumer = consumer_ and m.token < 0
    and m.until > now()
    and (m.shards >> ((hashtextextended(key_, 0) & 9223372036854775807) % 60)::int) & 1 = 1 limit 1), '');
end $function$;
comment on routine streamfw.owner_of is
  'The suffix of the channel of the process that has this key, or nothing if all processes have to be told.';

CREATE OR REPLACE FUNCTION streamfw.place_unique(queue_ text, key_ text, if_waiting text, keep_for double precision, id_
  text, message_key text, headers_ bytea, body_ bytea, priority_ integer, delay double precision, alone boolean)
 RETURNS text[]
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
AS $function$
declare
  known "streamfw".unique_key;
  replaces boolean := if_waiting = 'replace';
  waiting bigint[] := '{}';
  expired bigint[];
  keeps boolean := false;
  served int[];
  added bigint[];
  doubles bigint[];
  how text;
  gone text[] := '{}';
begin
  if not has_table_privilege(
    coalesce(nullif(current_setting('role'), 'none'), session_user), '"streamfw".message', 'insert'
  ) then
    raise insufficient_privilege using message = 'permission denied for table message';
  end if;
  if alone then
    perform set_config('lock_timeout', '5ms', true);
  end if;
  if not exists (select from "streamfw".consumer c where c.queue = queue_ and c.grp <> '') then
    if not exists (select from "streamfw".consumer c where c.queue = queue_) then
      perform "streamfw".ensure_queue(queue_);
    end if;
    perform from "streamfw".first_groups(queue_);
    keeps := true;
  end if;
  loop
    select * into known from "streamfw".unique_key u where u.queue = queue_ and u.key = key_ for update;
    exit when found;
    insert into "streamfw".unique_key (queue, key) values (queue_, key_) on conflict do nothing;
  end loop;
  if known.pending is not null then
    if not replaces then
      return array['kept', known.message_id];
    end if;
    gone := array(select m.message_id from "streamfw".message m where m.id = any(known.pending));
    delete from "streamfw".message m where m.id = any(known.pending);
  end if;
  known.ids := array(select m.id from "streamfw".message m where m.id = any(known.ids));
  if known.ids <> '{}' then
    waiting := "streamfw".waiting_rows(known.ids, replaces, alone);
  end if;
  if not replaces and waiting <> '{}' then
    expired := array(select m.id from "streamfw".message m where m.id = any(waiting)
      and "streamfw".header_seconds(m.headers, 'streamfw-due') + "streamfw".header_seconds(m.headers, 'streamfw-expires')
        < extract(epoch from clock_timestamp()));
    if expired <> '{}' then
      waiting := array(select unnest(waiting) except select unnest(expired));
      known.ids := array(select unnest(known.ids) except select unnest(expired));
      if cardinality(expired)
        >= (select count(*) from "streamfw".consumer c where c.queue = queue_ and (c.grp <> '' or keeps)) then
        known.until := '-infinity';
      end if;
    end if;
  end if;
  served := array(select m.consumer from "streamfw".message m where m.id = any(waiting));
  if replaces and (waiting <> '{}' or known.pending is not null) then
    how := 'replaced';
    gone := array(select unnest(gone) union
      select m.message_id from "streamfw".message m where m.id = any(waiting));
  elsif known.until > clock_timestamp() then
    return array['kept', known.message_id];
  elsif exists (
    select from "streamfw".consumer c where c.queue = queue_ and (c.grp <> '' or keeps) and c.id <> all(served)
  ) then
    how := 'new';
  else
    how := 'kept';
  end if;
  if how = 'kept' and (alone or if_waiting = 'reject') then
    update "streamfw".message m set created_at = m.created_at + interval '1 microsecond' where alone and m.id = any(waiting);
    return array[how, known.message_id];
  end if;
  with stored as (
    insert into "streamfw".message (consumer, run_at, priority, message_id, key, headers, body, wakes)
    select c.id, case when delay > 0 then clock_timestamp() + delay * interval '1 s' end,
      coalesce(nullif(priority_, 0), c.usual_priority), id_, message_key, headers_, body_, not alone
    from "streamfw".consumer c where c.queue = queue_ and (c.grp <> '' or keeps) returning id, consumer)
  select array_agg(s.id) filter (where s.consumer <> all(served)),
    array_agg(s.id) filter (where s.consumer = any(served))
  into added, doubles from stored s;
  if how <> 'kept' then
    known.message_id := id_;
    known.until := case when keep_for > 0 then clock_timestamp() + keep_for * interval '1 s' else '-infinity' end;
  end if;
  update "streamfw".unique_key u set ids = known.ids || added, pending = doubles, replacing = replaces,
    replaced = case when replaces and doubles is not null then waiting end,
    message_id = known.message_id, until = known.until
  where u.queue = queue_ and u.key = key_;
  return array[how, known.message_id] || gone;
end $function$;
comment on routine streamfw.place_unique is
  'Publishes to each group for which no message with this key waits, or replaces those that do. Returns what was done,
the id, and those of the replaced messages. alone: the statement is a transaction of its own, and gives up at once if another one holds the key.';

CREATE OR REPLACE FUNCTION streamfw.prefer_lz4(table_ regclass, VARIADIC columns_ name[])
 RETURNS void
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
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
end $function$;
comment on routine streamfw.prefer_lz4 is
  'Compresses new values of these columns with lz4, if the server has it. The migrations call it for bodies and results.';

CREATE OR REPLACE FUNCTION streamfw.publish(queue text, body bytea, key text DEFAULT NULL::text, headers jsonb DEFAULT
  NULL::jsonb, message_id text DEFAULT NULL::text, delay interval DEFAULT NULL::interval, priority integer DEFAULT 0)
 RETURNS text
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  called_at timestamptz := clock_timestamp();
  new_id text := coalesce(publish.message_id, gen_random_uuid()::text);
  own_table text;
begin
  if publish.headers is not null then
    if exists (select from jsonb_each(publish.headers) h where jsonb_typeof(h.value) <> 'string') then
      raise exception 'headers: an object of text values is needed, not %', publish.headers using errcode = '22023';
    end if;
  end if;
  if publish.priority >= 1073741824 then
    raise exception 'priority: less than 1073741824 is needed, not %', publish.priority using errcode = '22023';
  end if;
  insert into "streamfw".message (consumer, created_at,
    run_at, priority, message_id, key, headers, body, wakes, wakes_owner)
  select c.id, called_at, case when publish.delay > interval '0' then called_at + publish.delay end,
    coalesce(nullif(publish.priority, 0), c.usual_priority), new_id, publish.key,
    convert_to(publish.headers::text, 'UTF8'), publish.body, "streamfw".must_wake(c.id), true
  from "streamfw".consumer c where c.queue = publish.queue and c.grp <> '';
  if found then
    return new_id;
  end if;
  select c.own_table into own_table from "streamfw".consumer c where c.queue = publish.queue and c.grp = '';
  if own_table is not null then
    raise exception 'the subscriber of % reads the table %: insert a row there. If no subscriber reads that table any '
      'more, run `streamfw forget %`', quote_literal(publish.queue), own_table, publish.queue using errcode = '22023';
  end if;
  if not exists (select from "streamfw".consumer c where c.queue = publish.queue) then
    perform "streamfw".ensure_queue(publish.queue);
  end if;
  insert into "streamfw".message (consumer, created_at,
    run_at, priority, message_id, key, headers, body, wakes, wakes_owner)
  select c.id, called_at, case when publish.delay > interval '0' then called_at + publish.delay end,
    coalesce(nullif(publish.priority, 0), c.usual_priority), new_id, publish.key,
    convert_to(publish.headers::text, 'UTF8'), publish.body, "streamfw".must_wake(c.id), true
  from "streamfw".first_groups(publish.queue) c;
  return new_id;
end $function$;
comment on routine streamfw.publish is
  'Publishes from SQL, in the caller''s transaction, and returns the message id. The commit wakes the subscribers. Example: select streamfw.publish(''orders'', convert_to(''{"id": 1}'', ''UTF8''), key => ''42'').';

CREATE OR REPLACE FUNCTION streamfw.publish_job(queue_ text, message_id_ text, key_ text, headers_ bytea, body_ bytea,
  priority_ integer, delay_ double precision, kept_ boolean, id_ text, keep_ double precision, history_ bytea)
 RETURNS boolean
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
begin
  for turn in 1..2 loop
    insert into "streamfw".message (consumer, run_at, priority, message_id, key, headers, body, wakes, wakes_owner)
    select c.id, case when delay_ > 0 then clock_timestamp() + delay_ * interval '1 s' end,
      coalesce(nullif(priority_, 0), c.usual_priority), message_id_, key_, headers_, body_,
      "streamfw".must_wake(c.id), true
    from "streamfw".consumer c where c.queue = queue_ and (turn = 2 or c.grp <> '');
    if found then
      insert into "streamfw".job (id, name, state, round, owner, attempt, error, created, changed, expires,
        history, input)
      values (id_, queue_, 'waiting', 0, '', 0, '', statement_timestamp(), statement_timestamp(),
        statement_timestamp() + keep_ * interval '1 s', history_, body_)
      on conflict do nothing;
      return true;
    end if;
    exit when not kept_ or exists (select from "streamfw".consumer c where c.queue = queue_ and c.own_table <> '');
    if not exists (select from "streamfw".consumer c where c.queue = queue_) then
      perform "streamfw".ensure_queue(queue_);
    end if;
    perform from "streamfw".first_groups(queue_);
  end loop;
  return null;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.publish_unique(queue_ text, key_ text, replaces boolean, keep_for double precision,
  id_ text, message_key text, headers_ bytea, body_ bytea, priority_ integer, delay double precision)
 RETURNS text[]
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  old "streamfw".unique_key;
  waiting bigint[];
  added bigint[];
  due timestamptz := case when delay > 0 then clock_timestamp() + delay * interval '1 s' end;
begin
  if not exists (select from "streamfw".consumer c where c.queue = queue_) then
    perform "streamfw".ensure_queue(queue_);
  end if;
  insert into "streamfw".unique_key (queue, key) values (queue_, key_) on conflict do nothing;
  select * into old from "streamfw".unique_key u where u.queue = queue_ and u.key = key_ for update;
  select array_agg(x.id) into waiting from (
    select m.id from "streamfw".message m where m.id = any(old.ids) and m.lease_until < now() for update skip locked) x;
  if waiting is null and old.until > clock_timestamp() or waiting is not null and not replaces then
    return array['kept', old.message_id];
  end if;
  if waiting is not null then
    update "streamfw".message m set key = message_key, headers = headers_, body = body_, priority = case when priority_ = 0 and priority >= 1073741824 then priority else priority_ end,
      run_at = due, attempt = 0, recovered = 0
    where m.id = any(waiting);
  end if;
  with stored as (
    insert into "streamfw".message (consumer, run_at, priority, message_id, key, headers, body)
    select c.id, due, coalesce(nullif(priority_, 0), c.usual_priority), case when waiting is null then id_ else old.message_id end,
      message_key, headers_, body_
    from "streamfw".consumer c where c.queue = queue_
      and c.id <> all(array(select m.consumer from "streamfw".message m where m.id = any(waiting)))
    returning id)
  select array_agg(s.id) into added from stored s;
  update "streamfw".unique_key u set ids = coalesce(waiting, '{}') || coalesce(added, '{}'),
    message_id = case when waiting is null then id_ else old.message_id end,
    until = case when keep_for > 0 then clock_timestamp() + keep_for * interval '1 s' else '-infinity' end
  where u.queue = queue_ and u.key = key_;
  return case when waiting is null then array['new', id_] else array['replaced', old.message_id] end;
end $function$;
comment on routine streamfw.publish_unique is
  'Publishes a message unless one with this key waits, which is kept or replaced. Returns what was done, and the id.';

CREATE OR REPLACE FUNCTION streamfw.register_group(queue_ text, grp_ text)
 RETURNS integer
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  found_id int;
begin
  if grp_ = '' then
    raise exception 'a group needs a name' using errcode = '22023';
  end if;
  perform "streamfw".ensure_queue(queue_);
  update "streamfw".consumer c set seen_at = now() where c.queue = queue_ and c.grp = grp_ returning c.id into found_id;
  if found_id is not null then
    return found_id;
  end if;
  if exists (select from "streamfw".consumer c where c.queue = queue_ and c.grp <> '') then
    insert into "streamfw".consumer (queue, grp, seen_at) values (queue_, grp_, now()) returning id into found_id;
  else
    update "streamfw".consumer c set grp = grp_, seen_at = now() where c.queue = queue_ returning c.id into found_id;
  end if;
  return found_id;
end $function$;
comment on routine streamfw.register_group is
  'Registers a group of a queue and returns its id. The first one takes over what was published before it.';

CREATE OR REPLACE FUNCTION streamfw.remove_group(queue_ text, grp_ text)
 RETURNS bigint
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
AS $function$
declare
  ready bigint := 0;
  waiting bigint := 0;
  old record;
  heir record;
begin
  perform pg_advisory_xact_lock(hashtextextended(queue_, 7377));
  select c.id, c.founder into old from "streamfw".consumer c where c.queue = queue_ and c.grp = grp_;
  if not found then
    return null;
  end if;
  select c.id, c.grp into heir from "streamfw".consumer c where c.queue = queue_ and c.id <> old.id
  order by c.grp desc limit 1;
  if not found then
    update "streamfw".consumer c set grp = '', owner_token = 0, owner_until = '-infinity' where c.id = old.id;
  elsif heir.grp = '' then
    raise exception 'the next group of % would get the messages of its entry (no group), which may have been handled. '
      'Remove that entry first, with `streamfw forget % --group ''''`', quote_literal(queue_), quote_literal(queue_)
      using errcode = '22023';
  else
    delete from "streamfw".consumer c where c.id = old.id;
    update "streamfw".consumer c set founder = true where c.id = heir.id and old.founder;
  end if;
  delete from "streamfw".message m where m.consumer = old.id and m.run_at is null;
  get diagnostics ready = row_count;
  delete from "streamfw".message m where m.consumer = old.id and m.run_at is not null;
  get diagnostics waiting = row_count;
  return ready + waiting;
end $function$;
comment on routine streamfw.remove_group is
  'Forgets a group that nobody runs any more, with its messages; returns how many (null: there is no such group). A queue that loses its last group keeps what is published from then on for the next one.';

CREATE OR REPLACE FUNCTION streamfw.request_unique(queue_ text, key_ text, if_waiting text, keep_for double precision,
  id_ text, message_key text, headers_ bytea, body_ bytea, priority_ integer, delay double precision, alone boolean)
 RETURNS text[]
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
AS $function$
declare
  known "streamfw".unique_key;
  replaces boolean := if_waiting = 'replace';
  waiting bigint[] := '{}';
  served int[];
  added bigint[];
  doubles bigint[];
  how text;
begin
  if not has_table_privilege(
    coalesce(nullif(current_setting('role'), 'none'), session_user), '"streamfw".message', 'insert'
  ) then
    raise insufficient_privilege using message = 'permission denied for table message';
  end if;
  if alone then
    perform set_config('lock_timeout', '5ms', true);
  end if;
  if not exists (select from "streamfw".consumer c where c.queue = queue_) then
    perform "streamfw".ensure_queue(queue_);
  end if;
  loop
    select * into known from "streamfw".unique_key u where u.queue = queue_ and u.key = key_ for update;
    exit when found;
    insert into "streamfw".unique_key (queue, key) values (queue_, key_) on conflict do nothing;
  end loop;
  if known.pending is not null then
    if not replaces then
      return array['kept', known.message_id];
    end if;
    delete from "streamfw".message m where m.id = any(known.pending);
  end if;
  known.ids := array(select m.id from "streamfw".message m where m.id = any(known.ids));
  if known.ids <> '{}' then
    waiting := "streamfw".waiting_rows(known.ids, replaces, alone);
  end if;
  served := array(select m.consumer from "streamfw".message m where m.id = any(waiting));
  if replaces and (waiting <> '{}' or known.pending is not null) then
    how := 'replaced';
  elsif known.until > clock_timestamp() then
    return array['kept', known.message_id];
  elsif exists (select from "streamfw".consumer c where c.queue = queue_ and c.id <> all(served)) then
    how := 'new';
  else
    how := 'kept';
  end if;
  if how = 'kept' and (alone or if_waiting = 'reject') then
    update "streamfw".message m set created_at = m.created_at + interval '1 microsecond' where alone and m.id = any(waiting);
    return array[how, known.message_id];
  end if;
  with stored as (
    insert into "streamfw".message (consumer, run_at, priority, message_id, key, headers, body, wakes)
    select c.id, case when delay > 0 then clock_timestamp() + delay * interval '1 s' end,
      coalesce(nullif(priority_, 0), c.usual_priority), id_, message_key, headers_, body_, not alone
    from "streamfw".consumer c where c.queue = queue_ returning id, consumer)
  select array_agg(s.id) filter (where s.consumer <> all(served)),
    array_agg(s.id) filter (where s.consumer = any(served))
  into added, doubles from stored s;
  if how <> 'kept' then
    known.message_id := id_;
    known.until := case when keep_for > 0 then clock_timestamp() + keep_for * interval '1 s' else '-infinity' end;
  end if;
  update "streamfw".unique_key u set ids = known.ids || added, pending = doubles, replacing = replaces,
    message_id = known.message_id, until = known.until
  where u.queue = queue_ and u.key = key_;
  return array[how, known.message_id];
end $function$;
comment on routine streamfw.request_unique is
  'Publishes to each group for which no message with this key waits, or replaces those that do. Returns what was done,
and the id. alone: the statement is a transaction of its own, and gives up at once if another one holds the key.';

CREATE OR REPLACE FUNCTION streamfw.reserve_permits(queue_ text, grp_ text, token_ bigint, limit_ bigint, parts bigint,
  used bigint, wanted bigint, lasts double precision, waits double precision, OUT granted bigint, OUT exhausted boolean,
  OUT awaited boolean)
 RETURNS record
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  consumer_ int;
  at timestamptz;
  taken bigint;
  held bigint;
begin
  select c.id into consumer_ from "streamfw".consumer c where c.queue = queue_ and c.grp = grp_ for no key update;
  at := clock_timestamp();
  select coalesce(sum(coalesce(m.reserved, m.permits * limit_ / parts)), 0), coalesce(bool_or(m.reserved = 0), false)
  into taken, awaited from "streamfw".member m
  where m.consumer = consumer_ and m.token <> token_ and (m.reserved is null or m.until > at);
  granted := greatest(0, least(wanted, limit_ - used - taken));
  exhausted := taken > 0 and limit_ - used - taken <= wanted;
  held := used + granted;
  if consumer_ is null or held + wanted = 0 then
    delete from "streamfw".member m where m.consumer = consumer_ and m.token = token_;
    return;
  end if;
  insert into "streamfw".member (consumer, token, until, permits, reserved)
  values (consumer_, token_, at + case when held > 0 then lasts else waits end * interval '1 s',
    (held * parts + limit_ - 1) / limit_, held)
  on conflict (consumer, token) do update
  set until = excluded.until, permits = excluded.permits, reserved = excluded.reserved;
end $function$;
comment on routine streamfw.reserve_permits is
  'Replaces the permits of a process with those that it uses, and as many wanted ones as the limit allows.';

CREATE OR REPLACE FUNCTION streamfw.reserve_rates(scope text, member_ text, claims jsonb, OUT granted bigint, OUT pause
  double precision)
 RETURNS SETOF record
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  claim record;
  at timestamptz;
begin
  perform pg_advisory_xact_lock(hashtextextended(scope, 7378));
  at := clock_timestamp();
  for claim in select * from jsonb_to_recordset(claims)
    c (name text, room bigint, wanted bigint, lasts float8, counts bigint[], seconds float8[])
  loop
    select greatest(0, least(claim.wanted, claim.room - coalesce(sum(x.count), 0))), coalesce(min(x.remains), 0)
    into granted, pause from (
      select u.count, u.seconds - date_part('epoch', at - r.noted) as remains
      from "streamfw".rate r cross join unnest(r.counts, r.seconds) u (count, seconds)
      where r.name = claim.name and r.member <> member_) x
    where x.remains > 0 and x.count > 0;
    if granted > 0 then
      claim.counts := claim.counts || granted;
      claim.seconds := claim.seconds || claim.lasts;
    end if;
    insert into "streamfw".rate values (claim.name, member_, at, claim.counts, claim.seconds,
      at + coalesce((select max(s) from unnest(claim.seconds) s), 0) * interval '1 s')
    on conflict (name, member) do update
    set noted = at, counts = excluded.counts, seconds = excluded.seconds, until = excluded.until;
    return next;
  end loop;
  delete from "streamfw".rate where ctid = any(array(
    select r.ctid from "streamfw".rate r where r.until < at
    order by r.until limit 100 + jsonb_array_length(claims) for update skip locked));
end $function$;

CREATE OR REPLACE FUNCTION streamfw.rotate_history(days integer)
 RETURNS void
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET lock_timeout TO '1s'
AS $function$
declare
  day date;
  old regclass;
  home name := (select n.nspname from pg_class c join pg_namespace n on n.oid = c.relnamespace
    where c.oid = '"streamfw".history'::regclass);
begin
  if not pg_try_advisory_xact_lock(7377, 2) then
    return;
  end if;
  for ahead in 0..2 loop
    day := current_date + days + ahead;
    begin
      execute format('create table if not exists %I.%I partition of %I.history for values from (%L) to (%L)',
        home, 'history_' || to_char(day, 'YYYYMMDD'), home, day, day + 1);
    exception when check_violation or lock_not_available then null;
    end;
  end loop;
  for old in
    select i.inhrelid::regclass from pg_inherits i join pg_class c on c.oid = i.inhrelid
    where i.inhparent = '"streamfw".history'::regclass and c.relname < 'history_' || to_char(current_date, 'YYYYMMDD')
  loop
    begin
      execute format('drop table %s', old);
    exception when lock_not_available then null;
    end;
  end loop;
  delete from "streamfw".history_rest r where r.expires < current_date;
end $function$;
comment on routine streamfw.rotate_history is
  'Makes partitions for what is finished from today on and kept for so many days, and drops those whose day is over.';

CREATE OR REPLACE FUNCTION streamfw.share_keys(consumer_ integer, token_ bigint, lease_ double precision, kept_ bigint,
  limit_ integer, used_ integer, OUT mine bigint, OUT fair integer, OUT allowed integer, OUT fairly_allowed integer, OUT
  again double precision)
 RETURNS SETOF record
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  old record;
  at timestamptz;
  members int;
  earlier int;
  free bigint;
  taken int;
  divided int;
  joined timestamptz;
begin
  select c.owner_token, c.owner_until into old from "streamfw".consumer c where c.id = consumer_ for no key update;
  if not found then
    return;
  end if;
  at := clock_timestamp();
  if old.owner_token > 0 and old.owner_until > at then
    delete from "streamfw".member m where m.consumer = consumer_;
    return next;
    return;
  end if;
  delete from "streamfw".member m where m.consumer = consumer_ and m.token = any(array(
    select o.token from "streamfw".member o where o.consumer = consumer_ and o.until < at and o.token <> token_
    for update skip locked));
  update "streamfw".member m set until = at + lease_ * interval '1 s', shards = m.shards & kept_,
    permits = least(m.permits, used_), total = limit_
  where m.consumer = consumer_ and m.token = token_ returning m.shards, m.permits, m.since into mine, allowed, joined;
  if not found then
    if kept_ <> 0 then
      return next;
      return;
    end if;
    insert into "streamfw".member (consumer, token, total, until)
    values (consumer_, token_, limit_, at + lease_ * interval '1 s')
    returning since into joined;
    mine := 0;
    allowed := 0;
  end if;
  update "streamfw".consumer c set owner_token = -1, owner_until = greatest(c.owner_until, at + lease_ * interval '1 s')
  where c.id = consumer_;
  -- Whoever came first has what cannot be divided, so a new member takes as little as possible.
  select count(*) filter (where m.reserved is null),
    count(*) filter (where m.reserved is null and (m.since, m.token) < (joined, token_)),
    min(m.total), ~coalesce(bit_or(m.shards), 0),
    coalesce(sum(m.permits), 0)
  into members, earlier, divided, free, taken from "streamfw".member m where m.consumer = consumer_;
  -- With fewer permits than members, the last ones stand by.
  members := least(members, coalesce(limit_, divided, members));
  limit_ := coalesce(limit_, 0);
  fair := case when earlier < members then 60 / members + (earlier < 60 % members)::int else 0 end;
  fairly_allowed := case when earlier < members then limit_ / members + (earlier < limit_ % members)::int else 0 end;
  allowed := allowed + greatest(0, least(fairly_allowed - allowed, limit_ - taken));
  for shard in 0..59 loop
    exit when bit_count(mine::bit(64)) >= fair;
    if free & (1::bigint << shard) <> 0 then
      mine := mine | (1::bigint << shard);
    end if;
  end loop;
  update "streamfw".member m set shards = mine, permits = allowed
  where m.consumer = consumer_ and m.token = token_ and (m.shards, m.permits) <> (mine, allowed);
  again := (select extract(epoch from min(m.until) - at) from "streamfw".member m
    where m.consumer = consumer_ and m.token <> token_ and m.reserved is distinct from 0);
  return next;
end $function$;
comment on routine streamfw.share_keys is
  'Renews a member of a subscription and gives it free shards and permits, up to its fair share. kept_, used_: those of
its shards and permits that it keeps. limit_: how many permits there are, or null. Returns what it has, what is fair,
and the seconds until another member may have ended. Returns nulls if others have its shards, or if a process with an
older release has all keys.';

CREATE OR REPLACE FUNCTION streamfw.table_woken()
 RETURNS trigger
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  state bigint := nextval('"streamfw".wake_state');
  period bigint := (date_part('epoch', clock_timestamp()) * 20)::bigint & 4194303;
  commits bigint;
  marks bigint;
  crowded boolean;
  first boolean;
  channel text;
begin
  if state >> 40 = period and (state >> (16 + new.consumer % 24)) & 1 = 1 then
    return null;
  end if;
  if current_setting('max_prepared_transactions') <> '0' and current_query() ~* 'prepare[[:space:]]+transaction' then
    return null;
  end if;
  commits := state & 65535;
  marks := (state >> 16) & 16777215;
  if state >> 40 = period then
    crowded := commits > 64 or marks <> 0;
  else
    crowded := commits > case when marks = 0 then 64 else 32 end and state >> 40 = period - 1;
    commits := 1;
    marks := 0;
  end if;
  first := pg_try_advisory_xact_lock('"streamfw".message'::regclass::oid::int, (period / 20)::int);
  if not (first or pg_try_advisory_xact_lock('"streamfw".message'::regclass::oid::int, ~(period / 20)::int))
    or pg_notification_queue_usage() > 0.5 then
    return null;
  end if;
  channel := 'streamfw_' || left(encode(sha256(convert_to(tg_table_schema, 'UTF8')), 'hex'), 16);
  perform pg_notify(channel,
    case when new.run_at is null and clock_timestamp() < now() + interval '50 ms' then 'n' else 'c' end
    || '=' || c.queue)
  from (select new.queue) c (queue) where octet_length(c.queue) <= 7000;
  if not first or crowded and marks = 0 then
    perform pg_notify(channel, 'p=');
  end if;
  if crowded then
    marks := marks | (1 << (new.consumer % 24));
    if bit_count(marks::bit(24)) >= 3 then
      marks := 16777215;
    end if;
  end if;
  if crowded or commits = 1 then
    state := setval('"streamfw".wake_state', (period << 40) + (marks << 16) + commits);
  end if;
  return null;
end $function$;
revoke execute on routine streamfw.table_woken() from public;

CREATE OR REPLACE FUNCTION streamfw.waiting_rows(ids_ bigint[], retries boolean, holds boolean)
 RETURNS bigint[]
 LANGUAGE plpgsql
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
AS $function$
declare
  waiting bigint[] := '{}';
begin
  waiting := array(
    select m.id from "streamfw".message m where m.id = any(ids_) and m.token = 0 and pg_try_advisory_xact_lock_shared(hashint8extended(m.id, m.tableoid::bigint))
      and (retries or m.attempt = 0 and m.recovered = 0
        and (m.headers is null or position('"streamfw-last-error"'::bytea in m.headers) = 0 and position('"streamfw-interrupted"'::bytea in m.headers) = 0)
        and not exists (select from "streamfw".claim_journal j where j.consumer = m.consumer and m.id = any(j.ids)))
    for update of m skip locked);
  if not holds then
    raise sqlstate 'SF001';
  end if;
  return waiting;
exception when sqlstate 'SF001' or serialization_failure then
  return waiting;
end $function$;

CREATE OR REPLACE FUNCTION streamfw.wake()
 RETURNS trigger
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
AS $function$
declare
  state bigint := nextval('"streamfw".wake_state');
  period bigint := (date_part('epoch', clock_timestamp()) * 20)::bigint & 4194303;
  commits bigint;
  marks bigint;
  crowded boolean;
  first boolean;
  channel text;
begin
  if state >> 40 = period and (state >> (16 + new.consumer % 24)) & 1 = 1 then
    return null;
  end if;
  if current_setting('max_prepared_transactions') <> '0' and current_query() ~* 'prepare[[:space:]]+transaction' then
    return null;
  end if;
  commits := state & 65535;
  marks := (state >> 16) & 16777215;
  if state >> 40 = period then
    crowded := commits > 64 or marks <> 0;
  else
    crowded := commits > case when marks = 0 then 64 else 32 end and state >> 40 = period - 1;
    commits := 1;
    marks := 0;
  end if;
  first := pg_try_advisory_xact_lock(tg_relid::int, (period / 20)::int);
  if not (first or pg_try_advisory_xact_lock(tg_relid::int, ~(period / 20)::int))
    or pg_notification_queue_usage() > 0.5 then
    return null;
  end if;
  channel := 'streamfw_' || left(encode(sha256(convert_to(tg_table_schema, 'UTF8')), 'hex'), 16);
  perform pg_notify(channel || case when new.wakes_owner and c.owner_token = -1
    then "streamfw".owner_of(c.id, coalesce(new.key, new.message_id)) else '' end,
    case when new.run_at is null and clock_timestamp() < now() + interval '50 ms' then 'n' else 'c' end
    || '=' || c.queue)
  from "streamfw".consumer c where c.id = new.consumer and octet_length(c.queue) <= 7000;
  if not first or crowded and marks = 0 then
    perform pg_notify(channel, 'p=');
  end if;
  if crowded then
    marks := marks | (1 << (new.consumer % 24));
    if bit_count(marks::bit(24)) >= 3 then
      marks := 16777215;
    end if;
  end if;
  if crowded or commits = 1 then
    state := setval('"streamfw".wake_state', (period << 40) + (marks << 16) + commits);
  end if;
  return null;
end $function$;
revoke execute on routine streamfw.wake() from public;

CREATE OR REPLACE FUNCTION streamfw.wake_table(address text)
 RETURNS boolean
 LANGUAGE plpgsql
 SECURITY DEFINER
 SET search_path TO 'pg_catalog', 'pg_temp'
 SET enable_seqscan TO 'off'
AS $function$
declare
  number int := hashtext(address) & 8388607;
  place tid;
begin
  if address is not null and "streamfw".must_wake(number) then
    insert into "streamfw".table_wake values (number, address) returning ctid into place;
    delete from "streamfw".table_wake where ctid = place;
  end if;
  return true;
end $function$;
comment on routine streamfw.wake_table is
  'The commit wakes the subscribers of a QueueTable. `streamfw postgres ddl` prints a trigger that calls it.';
