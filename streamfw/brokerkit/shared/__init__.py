"""The shared reader: workers of many processes claim single messages from a log, as if it were a queue.

A log, such as a Kafka topic, knows only one position per partition. To claim, retry and finish single messages, a group
needs more state. That state is a replicated state machine. Each process appends its requests to the group's *journal*,
an append-only list in a store. Every process applies all requests in the same order, and so has the same state. A
process's copy of that state is a *replica*.

- `state_machine` is the state of one group, and `requests` are its input.
- `replica` writes to the journal and applies it.
- `scanner` indexes the log's new records into the state.
- `reader` joins these parts, and `source` adapts a reader to the runtime.
- `handover` takes over the positions that a group has elsewhere.
- `presence` reports running subscribers, so that commands can see them.

A back end implements `streamfw.contracts.logs` and `streamfw.contracts.store.journals`.

A message is known by its *address*, its partition and offset in one integer. It is *listed* once its address is in the
state. A key is *parked* if it has so many waiting messages that scans only count its further ones. An ordered claim
*locks* its key, so that no other claim gets later messages of that key. An *epoch* tells a log from an earlier log of
the same name. A *receiver* is a caller that waits for messages.
"""
