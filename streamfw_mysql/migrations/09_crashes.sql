-- title: crashes under locks

create table if not exists streamfw_crash_record (scope varchar(40) not null, name varchar(40) not null,
  recovered int not null, attempt int not null, session_id bigint unsigned not null, written bigint not null,
  primary key (scope, name)) engine=InnoDB row_format=dynamic charset=utf8mb4 collate={collation};
