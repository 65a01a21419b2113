"""What back ends implement, and the engine relies on. Nothing here does I/O.

`broker` is the contract that every broker has. The other modules add optional contracts, and `store/` has those of a
store. `worker_state` and `solo` are what features and sources may see of the running workers.

Three contracts stand with their features, because their signatures name classes that this package must not import:
`streamfw.outbox.store.OutboxSlots`, `streamfw.brokerkit.own_tables.routes.FindsTables` and
`streamfw.features.sqs.contracts.SqsStore`.
"""
