"""Handlers for a child process, which imports this module."""

import logging

from streamfw import subscriber


@subscriber("orders", run_in="process")
def in_a_process(order: int) -> None:
    logging.getLogger("shop").warning("order %d", order)
