"""The contracts of a store: one module for each kind of state that it can keep."""
