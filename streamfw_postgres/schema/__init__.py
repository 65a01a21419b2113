"""The database schema: tables and their migrations, and the format of columns.

A *migration series* is the list of migrations of one feature, such as `QUEUES`. A *delayed key* has a row in the table
``held_key``, which stops its later messages while an earlier one waits for its retry.
"""
