"""Change data capture: subscribers get the changes of tables from the write-ahead log, by logical replication.

    stream  -->  reader (one per slot)  -->  feed  -->  source (one per subscriber)  -->  handlers

- `pgoutput` decodes the protocol without I/O, and `stream` speaks it over a connection.
- `reader` follows one replication slot, and confirms what all subscribers have settled (`positions`).
- `routes` finds the subscriber of each change, and `distribution` puts the change into that subscriber's `feed`.
- `rows` turns changes into the objects that handlers take, and `values` converts their columns.
- `log_comparison` notices if a new connection leads to another log, and `monitor` reports the slot's health.
- `setup` checks the server and creates slots. `publications` creates publications, and `replica_identity` makes sure
  that they break no writes.
- `shards` divides the changes among processes.
- `copier` and `reselect` read from the `tables` what the log does not have: existing rows, and unchanged TOAST values.

The modules share these terms:
- A *gap* means that subscribers may have missed changes, or have got changes that the database has since lost.
- A slot is *lost* if the server has invalidated it. Its *record* is its row in the table ``slot_record``.
- With ``Wal(shards=)``, a table's changes are divided by key into *shards*, each with a slot, a publication and a
  reader. A *surplus* slot belongs to no shard. The *mark* is the message in the log at which the number of shards
  changes.
- An *image* is the list of a row's values before or after a change, as the server's texts.
"""
