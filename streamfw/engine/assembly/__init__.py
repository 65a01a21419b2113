"""Turns declarations into one checked plan for each subscriber, without I/O. `builder` runs the steps in this order:

    selection -> resources/ and tables/ -> parameters/ -> calls/ -> subscribers/ -> built_app

On that way, `checks/` reports mistakes to `findings`.
"""
