"""The app of the project in `test_blocking`. Each handler calls what the test has put into `work`."""

from contextvars import ContextVar

from asgiref.sync import sync_to_async

from streamfw import App, Backoff, SharedCommit, subscriber
from streamfw.inbox import Inbox
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs

tenant = ContextVar("tenant", default=None)
work = {}


async def of_tenant(message, call_next):
    token = tenant.set("acme")
    try:
        return await call_next(message)
    finally:
        tenant.reset(token)


@subscriber("plain", attempts=1, workers=4, middleware=[of_tenant])
def plain(value: int) -> None:
    work["plain"](value)


@subscriber("atomic", transactional=True, attempts=2, backoff=Backoff(first=60), workers=4, middleware=[of_tenant])
def atomic(value: int) -> None:
    work["atomic"](value)


@subscriber("shared", transactional=True, attempts=1, commit=SharedCommit(count=10, within=60))
def shared(value: int) -> None:
    work["shared"](value)


@subscriber("once", transactional=True, middleware=[Inbox()], backoff=Backoff(first=60))
def once(value: int) -> None:
    work["once"](value)


@subscriber("child", run_in="process", attempts=1)
def child(value: int) -> None:
    work["child"](value)


@subscriber("awaiting", attempts=1)
async def awaiting(value: int) -> None:
    await sync_to_async(work["awaiting"])(value)


@subscriber("asked", attempts=1)
def asked(value: int) -> str:
    return work["asked"](value)


@subscriber("notes")
def note(value: int) -> None:
    pass


app = App(
    *(plain, atomic, shared, once, child, awaiting, asked, note),
    name="default",
    broker="django://",
    components=[Jobs("asked")],
)
events = SyncApp(app)
