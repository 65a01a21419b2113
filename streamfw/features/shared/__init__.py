"""The shared reader: workers of many processes claim single messages from a log.

`machine` is the state of one group, and `requests` are its input. `replica` applies a journal of requests to it, and
`scanner` indexes the log. `reader` joins these, and `source` adapts a reader to the runtime. `handover` and
`presence` connect a group with its other forms and with commands. A back end implements
`streamfw.contracts.logs` and `streamfw.contracts.store.journals`.
"""
