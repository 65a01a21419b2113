"""Batch handlers and their providers get the messages, with the fields of their broker."""

from annotationlib import ForwardRef
from collections.abc import Sequence
from typing import Annotated, Any

import fastapi
import faststream
import pytest
from dishka import Provider, Scope, make_async_container, provide
from dishka.exceptions import NoContextValueError
from pydantic import BaseModel

from streamfw import App, Attempt, Batch, Header, LastAttempt, Message, MessageBatch, Publisher, State, subscriber
from streamfw.integrations.dishka import FromDishka, MessageProvider, setup_dishka
from streamfw.testing import TestApp
from streamfw_kafka import Offset, Partition

KAFKA = {"default": "kafka://127.0.0.1:1"}
PAIR = Batch(2, wait=60)


class Order(BaseModel):
    id: int


def provider_of(annotation: object, default: tuple[object, ...] = ()) -> Any:
    def context(message):
        return message

    context.__annotations__, context.__defaults__, context.__qualname__ = {"message": annotation}, default, "context"
    return context


def app_with(provider: Any, batch: bool, seen: list[Any], depends: Any = fastapi.Depends) -> App:
    async def handle(body, value=depends(provider)):
        seen.append(value)

    handle.__annotations__ = {"body": list[Order] if batch else Order}
    return App(subscriber("orders", batch=PAIR if batch else None)(handle), name="default", brokers=KAFKA)


async def send_two(app: App) -> None:
    async with TestApp(app) as tb:
        await app.publish_many("orders", [Order(id=1), Order(id=2)])
        await tb.settle()


@pytest.mark.parametrize("depends", [fastapi.Depends, faststream.Depends])
@pytest.mark.parametrize("batch", [True, False])
@pytest.mark.parametrize(
    ("annotation", "default"), [(list[Message], ()), (list[Message] | None, (None,)), (Sequence[Message], ((),))]
)
async def test_one_provider_serves_both_kinds_of_handlers(annotation, default, batch, depends):
    seen = []
    await send_two(app_with(provider_of(annotation, default), batch, seen, depends))
    places = [[(one.partition, one.offset) for one in messages] for messages in seen]
    assert places == ([[(0, 0), (0, 1)]] if batch else [[(0, 0)], [(0, 1)]])


@pytest.mark.parametrize(
    ("annotation", "batch", "kind"),
    [
        (Message | None, False, Message),
        (MessageBatch | None, True, MessageBatch),
        (Message | MessageBatch, False, Message),
        (Message | MessageBatch, True, MessageBatch),
        (list[Offset] | None, True, list),
    ],
)
async def test_a_default_does_not_hide_the_message(annotation, batch, kind):
    seen = []
    await send_two(app_with(provider_of(annotation, (None,)), batch, seen))
    assert isinstance(seen[0], kind)


async def test_a_batch_handler_takes_lists_of_fields():
    seen = []

    @subscriber("orders", batch=PAIR, attempts=1)
    def handle(
        offsets: list[Offset],
        orders: list[Order],
        partitions: list[Partition],
        last: list[LastAttempt],
        messages: list[Message] | None = None,
    ) -> None:
        seen.extend(
            zip([one.id for one in orders], partitions, offsets, last, [one.name for one in messages], strict=True)
        )

    await send_two(App(handle, brokers=KAFKA))
    assert seen == [(1, 0, 0, True, "orders"), (2, 0, 1, True, "orders")]


async def test_a_broker_without_the_field_gives_the_default():
    seen = []

    @subscriber("orders", batch=PAIR)
    async def handle(messages: list[Message] | None, offsets: list[Offset] | None = None) -> None:
        seen.append((len(messages), offsets))

    await send_two(App(handle, brokers={"default": "sqlite:///unused.db"}))
    assert seen == [(2, None)]


@pytest.mark.parametrize(
    ("annotation", "says"),
    [
        (Message, "take list[Message]"),
        (Annotated[str, Header("tenant")], "take list[Message]"),
        (Annotated[str, fastapi.Header()], "take list[Message]"),
        (Offset, "list[Offset]"),
        (Annotated[int, Attempt], "for the attempt of each message"),
        (Annotated[dict, State], "from the lifespan"),
        (Publisher[Order], ", message: Annotated[Publisher"),
    ],
)
def test_an_error_names_the_parameter_as_it_is_written(annotation, says):
    with pytest.raises(ExceptionGroup) as caught:
        app_with(provider_of(annotation), True, []).build()
    (text,) = map(str, caught.value.exceptions)
    assert "parameter 'message' of provider context " in text
    assert says in text
    assert "context_message" not in text


@pytest.mark.parametrize(
    ("annotation", "batch", "says"),
    [
        (Message | None, True, "take list[Message]"),
        (MessageBatch | None, False, "take list[Message]"),
        (tuple[Message, ...] | None, True, "take list[Message]"),
        ("list[elsewhere.Message] | None", True, "cannot be evaluated"),
        (ForwardRef("list[elsewhere.Message] | None"), True, "cannot be evaluated"),
        (Order | None, True, "write list[..] around"),
        (list[Order] | None, False, "without list[..]"),
    ],
)
def test_a_parameter_that_stays_none_is_reported(annotation, batch, says):
    (text,) = app_with(provider_of(annotation, (None,)), batch, []).build().warnings
    assert "parameter 'message' of provider context always gets its default" in text
    assert says in text


class Places(Provider):
    @provide(scope=Scope.REQUEST)
    def offsets(self, messages: list[Message]) -> tuple[int, ...]:
        return tuple(one.offset for one in messages)


@pytest.mark.parametrize(("batch", "expected"), [(PAIR, [(0, 1)]), (None, [(0,), (1,)])])
async def test_dishka_provides_the_messages(batch, expected):
    seen = []

    @subscriber("orders", batch=batch)
    async def handle(offsets: FromDishka[tuple[int, ...]]) -> None:
        seen.append(offsets)

    app = App(handle, brokers=KAFKA)
    setup_dishka(make_async_container(Places(), MessageProvider()), app)
    await send_two(app)
    assert seen == expected


async def test_dishka_explains_that_a_batch_has_no_single_message():
    @subscriber("orders", batch=PAIR)
    async def handle(orders: list[Order], message: FromDishka[Message]) -> None: ...

    app = App(handle)
    setup_dishka(make_async_container(MessageProvider()), app)
    with pytest.raises(NoContextValueError, match=r"list\[Message\] works for both"):
        await send_two(app)
