-- The schema of streamfw on MySQL, for reading. `streamfw mysql migrate` creates it.
-- `make schema` generates this file from streamfw_mysql/migrations.
-- Times are microseconds since 1970. On MariaDB, the collation is utf8mb4_nopad_bin.

-- The queues and their groups. A publish stores one message for each group of its queue.
create table streamfw_consumer (
  id bigint not null auto_increment primary key,
  queue varchar(380) not null,
  grp varchar(380) not null,
  founder int,
  seen bigint,
  own_table longtext,
  unique (queue, grp),
  unique (queue, founder)
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- Working processes under locks or `Wal`, and after a crash the messages that they handle.
create table streamfw_crash_record (
  scope varchar(40) not null,
  name varchar(40) not null,
  recovered int not null,
  attempt int not null,
  session_id bigint unsigned not null,
  written bigint not null,
  primary key (scope, name)
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- The format of these tables, and the oldest format whose programs can use them.
create table streamfw_format (
  id int primary key,
  version int not null,
  compatible int not null
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- The state, progress and result of jobs, and their sets.
create table streamfw_job (
  id varbinary(255) not null primary key,
  name longtext not null,
  state varchar(16) not null,
  round int not null,
  owner longtext not null,
  attempt int not null,
  error longtext not null,
  progress longblob,
  value longblob,
  started double precision,
  tag varbinary(255),
  created bigint not null,
  changed bigint not null,
  expires bigint,
  history longblob,
  input longblob,
  listed bigint as (case when id >= x'21' and owner <> ' set' then created end) virtual,
  listed_name varchar(255) as (left(name, 255)) virtual,
  listed_state varchar(16) as (case when (id >= x'21' and owner <> ' set' or state = 'running') then state end) virtual,
  listed_task varbinary(255) as (case when left(name, 6) = 'tasks.' and left(input, 9) = x'7b227461736b223a22' then substring_index(substr(input, 10, 255), x'22', 1) end) virtual,
  listed_input varbinary(512) as (left(input, 512)) virtual,
  constraint streamfw_job_tag unique (tag, state, id),
  constraint streamfw_job_expires unique (expires, id)
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;
create index streamfw_job_list on streamfw_job (listed, id);
create index streamfw_job_list_state on streamfw_job (listed_state, created, id);
create index streamfw_job_list_name on streamfw_job (listed_name, listed, id);
create index streamfw_job_list_name_state on streamfw_job (listed_name, listed_state, created, id);
create index streamfw_job_list_task on streamfw_job (listed_task, state, created, id);
create index streamfw_job_list_input on streamfw_job (id, listed_input);

-- The inbox: ids of handled messages, by which duplicates are dropped.
create table streamfw_mark (
  consumer varbinary(255) not null,
  message_id varbinary(255) not null,
  tags longtext not null,
  made bigint not null,
  expires bigint,
  owner longtext,
  owned_until bigint,
  primary key (consumer, message_id)
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;
create index streamfw_mark_expires on streamfw_mark (expires, made);

-- The processes that share an ordered or limited subscriber, and the share of each.
create table streamfw_member (
  grp varbinary(255) not null,
  token bigint not null,
  permits bigint not null,
  since bigint not null,
  expires bigint not null,
  primary key (grp, token)
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- The messages of all queues, also delayed ones, dead letters and those of the outbox.
create table streamfw_message (
  id bigint not null auto_increment primary key,
  consumer bigint not null,
  due bigint,
  priority int not null default 0,
  leased_until bigint,
  token bigint,
  attempts int not null default 0,
  recovered int not null default 0,
  created bigint not null,
  copies bigint,
  message_id longtext not null,
  message_key longtext,
  headers longblob,
  body longblob not null
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;
create index streamfw_message_next on streamfw_message (consumer, due, priority, id);
create index streamfw_message_held on streamfw_message (consumer, leased_until);

-- The groups that are paused in all their processes, also those of other brokers.
create table streamfw_pause (
  id varbinary(255) not null primary key,
  queue longtext not null,
  grp longtext not null,
  broker longtext not null,
  address longtext not null
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- The last report of each running process, for `streamfw status` and the dashboard.
create table streamfw_process (
  id varchar(32) not null primary key,
  seen bigint not null,
  report longblob not null
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- How much of a rate limit each process has used.
create table streamfw_rate (
  name varbinary(255) not null,
  member_id varbinary(255) not null,
  uses longblob not null,
  expires bigint not null,
  primary key (name, member_id)
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;
create index streamfw_rate_expires on streamfw_rate (expires);

-- The processes that forward the outbox, and the brokers that they publish to.
create table streamfw_relay (
  id varbinary(255) not null primary key,
  queue varchar(380) not null,
  relay longblob not null,
  consumer bigint not null,
  since bigint not null,
  alive_until bigint not null
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- When each schedule was last due, so that only one process fires it.
create table streamfw_schedule (
  name varbinary(255) not null primary key,
  fired double precision not null,
  rule longtext
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- Messages to other brokers that are published again until a consumer has acknowledged them.
create table streamfw_tracked (
  id varbinary(255) not null,
  receipt varbinary(255) not null,
  broker varchar(380) not null,
  due bigint not null,
  created bigint not null,
  message_id longtext not null,
  message_key longtext,
  headers longblob,
  body longblob not null,
  primary key (id, receipt)
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;
create index streamfw_tracked_due on streamfw_tracked (broker, due);

-- Rows that are only locked, so that short transactions take turns.
create table streamfw_turn (
  id int primary key
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;

-- The keys of unique messages, and the rows that wait under each key.
create table streamfw_unique (
  id varbinary(255) not null primary key,
  message_id longtext not null,
  listed longblob not null,
  expires bigint not null
) engine=InnoDB row_format=dynamic charset=utf8mb4 collate=utf8mb4_0900_bin;
