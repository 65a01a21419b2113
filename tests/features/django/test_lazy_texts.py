"""Django's lazy texts are sent as their text, in the language that is active at the publish."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, dataclasses, warnings
from typing import Annotated, Any

import django, msgspec, pydantic, pytest
from django.conf import settings
from django.utils import translation
from django.utils.functional import lazy
from django.utils.safestring import mark_safe
from django.utils.text import format_lazy

from streamfw import App, SyncPublisher, subscriber
from streamfw.brokerkit.own_tables.publishing import ROW_CODEC
from streamfw.codec import JsonCodec, MsgpackCodec
from streamfw.integrations.sync import SyncApp
from streamfw.testing import SyncTestApp, TestApp

settings.configure(USE_I18N=True, LANGUAGE_CODE="en")
django.setup()
warnings.simplefilter("error")
YES = translation.gettext_lazy("Yes")


@dataclasses.dataclass
class Plain:
    text: str


class Struct(msgspec.Struct):
    text: str


class Model(pydantic.BaseModel):
    text: Any


class Typed(pydantic.BaseModel):
    text: str


class Row(Model):
    photo: bytes


class Secret(Model):
    word: pydantic.SecretStr


def encode():
    for codec in (JsonCodec(), MsgpackCodec()):
        def sent(value):
            return codec.decoder(Any)(codec.encode(value))

        assert sent(YES) == sent(mark_safe(YES)) == "Ja"
        assert sent({YES: [(format_lazy("{}!", YES),)]}) == {"Ja": [["Ja!"]]}
        assert sent([Plain(YES), Struct(YES), Model(text=YES)]) == [{"text": "Ja"}] * 3
        assert sent(Model(text={YES: [YES]})) == {"text": {"Ja": ["Ja"]}}
        for wrong in (lazy(int, int)(), Model(text=[YES, object()]), Secret(text=YES, word="w")):
            with pytest.raises((TypeError, ValueError)):
                sent(wrong)
    assert JsonCodec().encode(Typed.model_construct(text=YES)) == b'{"text":"Ja"}'
    assert ROW_CODEC.encode(Row(text=YES, photo=b"a")) == b'{"text":"Ja","photo":"YQ=="}'


@subscriber("orders")
def in_thread(language: str, out: Annotated[SyncPublisher[Any], "texts"]) -> None:
    with translation.override(language or None):
        out.publish(YES)


@subscriber("orders", group="child", run_in="process")
def in_child(language: str) -> None:
    with translation.override(language or None):
        SyncApp(app).publish("of-child", YES)


@subscriber("questions", publishes="answers")
async def answer(number: int) -> list[str]:
    return [YES]


app = App(in_thread, in_child, answer, name="default")


async def publish():
    async with TestApp(app, timeout=100) as tb:
        with translation.override("de"):
            await tb.publish("all", YES, key=YES, headers={"title": YES, "raw": b"a"})
        (one,) = tb.published("all")
        assert (one.value, one.message.key, dict(one.message.headers)) == ("Ja", "Ja", {"title": "Ja", "raw": "a"})
        for language in ("fr", "en", ""):
            await tb.publish("orders", language)
            await tb.settle()
        await tb.publish("questions", 1)
        await tb.settle()
        for name in ("texts", "of-child"):
            assert [one.value for one in tb.published(name)] == ["Oui", "Yes", "Yes"], tb.published(name)
        tb.assert_published("answers", ["Yes"])


if __name__ == "__main__":
    with translation.override("de"):
        encode()
    asyncio.run(publish())
    with SyncTestApp(app) as tb:
        with translation.override("de"):
            tb.publish("texts", YES)
            SyncApp(app).publish("texts", YES)
        SyncApp(app).publish("texts", YES)
        assert [one.value for one in tb.published("texts")] == ["Ja", "Ja", "Yes"], tb.published("texts")
"""


@pytest.mark.slow
def test_lazy_texts_are_sent_in_the_language_of_the_publisher(tmp_path):
    (tmp_path / "texts.py").write_text(PROGRAM)
    ran = subprocess.run([sys.executable, "texts.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
