"""Has a handler for each type, which prints its body and returns it."""

import os

from cases import CASES, CONTAINER, library, show

from streamfw import App, subscriber
from streamfw.jobs import Jobs


def handler_for(case):
    @subscriber(case.name)
    async def echo(body: case.annotation):
        show(case, body)
        if library.can_write(CONTAINER, case.name):
            return body
        return case.body

    return echo


jobs = Jobs(*[case.name for case in CASES])
components = [jobs] if os.environ["ANSWER"] == "result" else []
app = App(*[handler_for(case) for case in CASES], name="shop", components=components)

if __name__ == "__main__":
    app.run()
