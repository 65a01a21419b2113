"""What back ends implement, and the engine relies on. Nothing here does I/O.

A back end is the package of one broker, such as Kafka. A contract is an interface that it implements. The module
`broker` has the contract that every broker must implement. The other modules add optional contracts, and `store/` has
those of a store. `worker_state` and `solo` define what features and sources may see of the running workers.

- A *connection* is an open broker. It publishes, and opens one *source* per subscription, which fetches and settles
  that subscription's messages.
- A *promise* is a behaviour that an app may expect of every broker.
- A *store* is a database that supplies the features that a broker lacks, such as transactions, an outbox or schedules.
- To *claim* messages is to take them so that no other process gets them.
- A *position* is an offset in a log. A *member* is a process of a consumer group.
- A *worker* is a task that runs a handler for one message or batch at a time.
- A *suspect* is a message that may have crashed its process before: a possible poison message. It runs "solo", which
  means alone in its process, so that a crash can be blamed on it.

Three contracts are defined in the packages of their features, because their signatures name classes that this package
must not import: `streamfw.outbox.store.OutboxSlots`, `streamfw.brokerkit.own_tables.routes.FindsTables` and
`streamfw.features.sqs.contracts.SqsStore`.
"""
