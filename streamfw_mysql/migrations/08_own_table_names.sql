-- title: names that lead to own tables

-- The table that a subscriber reads under this name. While the queue has no group, a publish to it is refused.
alter table streamfw_consumer add own_table longtext;
