-- title: names that lead to own tables

alter table {schema}.consumer add column own_table text;
comment on column {schema}.consumer.own_table is
  'The table that a subscriber reads under this name. While the queue has no group, a publish to it is refused.';
