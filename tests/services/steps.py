"""Runs the steps that start and stop a server, without an event loop."""

import time

from streamfw_postgres.embedded.steps import Steps


def run(steps: Steps) -> None:
    """Run the steps in this thread. After an interrupt, the generator is closed before the exception is raised."""
    try:
        for delay in steps:
            time.sleep(delay)
    finally:
        steps.close()
