"""A provider whose annotation has a name that only the type checker imports."""

from typing import TYPE_CHECKING, Annotated

from fastapi import Depends

from streamfw import App, subscriber
from streamfw.testing import SyncTestApp

if TYPE_CHECKING:
    from users import User


def load_user() -> str:
    return "ann"


type CurrentUser = Annotated[User, Depends(load_user)]


def audit(
    user: Annotated[User | None, Depends(load_user)] = None,
    aliased: CurrentUser = None,
) -> str:
    return f"by {user}, {aliased}"


@subscriber("orders")
async def ship(order: int, note: Annotated[str, Depends(audit)]) -> None:
    print(order, note)


with SyncTestApp(App(ship, name="shop")) as tb:
    tb.publish("orders", 1)
    tb.settle()
