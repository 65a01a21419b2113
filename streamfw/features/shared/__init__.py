"""The shared reader: workers of many processes claim single messages from a log, as if it were a queue.

`state_machine` is the state of one group, and `requests` are its input. `replica` applies a journal of requests to it,
and `scanner` indexes the log. `reader` joins these, and `source` adapts a reader to the runtime. `handover` takes over
the positions that a group has elsewhere, and `presence` connects a group with commands. A back end implements
`streamfw.contracts.logs` and `streamfw.contracts.store.journals`.
"""
