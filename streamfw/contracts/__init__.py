"""What back ends implement, and the engine relies on. Nothing here does I/O.

A back end is the package of one broker, such as Kafka. A contract is an interface that it implements. The
module `broker` has the contract that every broker must implement. The other modules add optional contracts. `store/`
has the contracts of a store, which is a database that supplies the features that a broker lacks. `worker_state` and
`solo` define what features and sources may see of the running workers. "Solo" means running one message alone in its
process, so that a crash can be blamed on it.

Three contracts are defined in the packages of their features, because their signatures name classes that this package
must not import: `streamfw.outbox.store.OutboxSlots`, `streamfw.brokerkit.own_tables.routes.FindsTables` and
`streamfw.features.sqs.contracts.SqsStore`.
"""
