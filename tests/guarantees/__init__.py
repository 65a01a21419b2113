"""Each promise of the README and of docs/handlers.md as one test, on every form, without and with an order.

A *cell* is a test on one form with one order. It passes, is refused at build (`forms.REFUSED`), or is an exception in
`streamfw.observe.promises`. A cell with an exception asserts that the exception is real.

    python -m pytest --soak tests/guarantees -n 6                              # all cells
    python -m pytest --soak tests/guarantees -k "killer and rabbit_quorum-key"

`TEST_PATIENCE` sets the seconds without progress after which a wait fails.
"""
