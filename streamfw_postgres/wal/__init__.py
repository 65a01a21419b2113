"""The write-ahead log as a source.

    stream  -->  reader (one per slot)  -->  feed  -->  source (one per subscriber)  -->  handlers

`pgoutput` decodes the protocol without I/O, and `stream` speaks it over a connection. `reader` follows one replication
slot, and confirms what all subscribers have settled (`positions`). `distribution` gives them the changes,
`log_comparison` notices another log behind a new connection, and `monitor` has the slot's health. `rows` turns changes
into what handlers take, by way of `values`. `setup` checks the server and creates slots. `publications` creates those,
and `replica_identity` makes sure that they break no writes. `routes` finds the subscriber of each change, and `shards`
divides the changes among processes. `copier` and `reselect` read from the `tables` what the log does not have.
"""
