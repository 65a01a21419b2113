"""Turns declarations into one checked plan for each subscriber, without I/O. `builder` runs the steps in this order:

    selection -> resources/ and tables/ -> parameters/ -> calls/ -> subscribers/ -> built_app

A *plan* is what the build has decided for a subscriber, such as its `TransactionPlan` and its `PumpPlan`. A subscriber
to a template is built once, as a *model*: it is checked like any other, but never opened. Its subscriptions are made
from the model while the app runs.

A *mistake* is an error in the app's code or configuration. At each step, `checks/` looks for mistakes, and `findings`
collects them. A *refusal* is a mistake with which the app could be built, but would do harm when it runs.
"""
