-- The schema of streamfw on SQLite, for reading. The broker creates it. Times are microseconds since 1970.
-- `make schema` generates this file from streamfw_sqlite/migrations.

-- The queues and their groups. A publish stores one message for each group of its queue.
create table streamfw_consumer (
  id integer primary key autoincrement,
  queue text not null,
  grp text not null,
  founder int,
  seen bigint,
  own_table text,
  unique (queue, grp),
  unique (queue, founder)
);

-- The format of these tables, and the oldest format whose programs can use them.
create table streamfw_format (
  id int primary key,
  version int not null,
  compatible int not null
);

-- The state, progress and result of jobs, and their sets.
create table streamfw_job (
  id blob not null primary key,
  name text not null,
  state varchar(16) not null,
  round int not null,
  owner text not null,
  attempt int not null,
  error text not null,
  progress blob,
  value blob,
  started double precision,
  tag blob,
  created bigint not null,
  changed bigint not null,
  expires bigint,
  history blob,
  input blob,
  constraint streamfw_job_tag unique (tag, state, id),
  constraint streamfw_job_expires unique (expires, id)
);
create index streamfw_job_list on streamfw_job (created, id) where id >= x'21' and owner <> ' set';
create index streamfw_job_list_state on streamfw_job (state, created, id) where (id >= x'21' and owner <> ' set' or
  state = 'running');
create index streamfw_job_list_name on streamfw_job (name, created, id) where id >= x'21' and owner <> ' set';
create index streamfw_job_list_name_state on streamfw_job (name, state, created, id) where (id >= x'21' and owner <>
  ' set' or state = 'running');
create index streamfw_job_list_task on streamfw_job ( (case when substr(input, 1, 9) = x'7b227461736b223a22' then
  substr(input, 10, coalesce(nullif(instr(substr(input, 10, 255), x'22'), 0), 256) - 1) end), state, created, id) where
  name >= 'tasks.' and name < 'tasks/' and id >= x'21';

-- The inbox: ids of handled messages, by which duplicates are dropped.
create table streamfw_mark (
  consumer blob not null,
  message_id blob not null,
  tags text not null,
  made bigint not null,
  expires bigint,
  owner text,
  owned_until bigint,
  primary key (consumer, message_id)
) without rowid;
create index streamfw_mark_expires on streamfw_mark (expires, made);

-- The processes that share an ordered or limited subscriber, and the share of each.
create table streamfw_member (
  grp blob not null,
  token bigint not null,
  permits bigint not null,
  since bigint not null,
  expires bigint not null,
  primary key (grp, token)
) without rowid;

-- The messages of all queues, also delayed ones, dead letters and those of the outbox.
create table streamfw_message (
  id integer primary key autoincrement,
  consumer bigint not null,
  due bigint,
  priority int not null default 0,
  leased_until bigint,
  token bigint,
  attempts int not null default 0,
  recovered int not null default 0,
  created bigint not null,
  copies bigint,
  message_id text not null,
  message_key text,
  headers blob,
  body blob not null
);
create index streamfw_message_next on streamfw_message (consumer, due, priority, id);
create index streamfw_message_held on streamfw_message (consumer, leased_until) where leased_until is not null and
  message_key is not null;

-- The groups that are paused in all their processes, also those of other brokers.
create table streamfw_pause (
  id blob not null primary key,
  queue text not null,
  grp text not null,
  broker text not null,
  address text not null
) without rowid;

-- The last report of each running process, for `streamfw status` and the dashboard.
create table streamfw_process (
  id text not null primary key,
  seen integer not null,
  report blob not null
);

-- How much of a rate limit each process has used.
create table streamfw_rate (
  name blob not null,
  member_id blob not null,
  uses blob not null,
  expires bigint not null,
  primary key (name, member_id)
) without rowid;
create index streamfw_rate_expires on streamfw_rate (expires);

-- The processes that forward the outbox, and the brokers that they publish to.
create table streamfw_relay (
  id blob not null primary key,
  queue text not null,
  relay blob not null,
  consumer bigint not null,
  since bigint not null,
  alive_until bigint not null
) without rowid;

-- When each schedule was last due, so that only one process fires it.
create table streamfw_schedule (
  name blob not null primary key,
  fired double precision not null,
  rule text
) without rowid;

-- Messages to other brokers that are published again until a consumer has acknowledged them.
create table streamfw_tracked (
  id blob not null,
  receipt blob not null,
  broker text not null,
  due bigint not null,
  created bigint not null,
  message_id text not null,
  message_key text,
  headers blob,
  body blob not null,
  primary key (id, receipt)
);
create index streamfw_tracked_due on streamfw_tracked (broker, due);

-- The keys of unique messages, and the rows that wait under each key.
create table streamfw_unique (
  id blob not null primary key,
  message_id text not null,
  listed blob not null,
  expires bigint not null
) without rowid;
