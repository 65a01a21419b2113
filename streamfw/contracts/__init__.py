"""What back ends implement, and the engine relies on. Nothing here does I/O.

`broker` is the contract that every broker has. The other modules add optional contracts, and `store/` has those of a
store. `slot` and `solo` are what features and sources may see of the running workers.
"""
