"""Turns declarations into one checked plan for each subscriber, without I/O. `builder` runs the steps in this order:

    selection -> resources/ and tables/ -> parameters/ -> calls/ -> subscribers/ -> built_app

A declaration is what ``@subscriber`` records about a handler. At each step, `checks/` looks for mistakes (errors in the
code or the configuration), and `findings` collects them.
"""
