"""Secrets from text, functions and files."""

import asyncio
import threading

import pytest

from streamfw.brokerkit.secrets import Secret, SecretUnavailable, current_tls
from tests.helpers import eventually


async def test_text_and_functions():
    async def token():
        return "async"

    assert not Secret()
    assert [await Secret(one).read() for one in ("text", token, lambda: token())] == ["text", "async", "async"]
    assert await Secret(lambda: threading.current_thread().name).read() != threading.current_thread().name


@pytest.mark.parametrize("form", ["{}", "{}\n", "{}\r\n", "\ufeff{}\n\n"])
async def test_a_file_is_read_each_time(tmp_path, form):
    file = tmp_path / "secret"
    file.write_text("old")
    secret = Secret(file=file)
    file.write_bytes(form.format(" nëw ").encode())
    assert await secret.read() == " nëw "
    file.unlink()
    with pytest.raises(SecretUnavailable, match=r"password_file=.*cannot be read"):
        await secret.read()


@pytest.mark.parametrize(
    ("data", "said"), [(b"\n", "empty"), ("x".encode("utf-16"), "UTF-8"), (b"x" * 70_000, "longer")], ids=range(3)
)
def test_a_file_without_a_secret_is_refused_at_once(tmp_path, data, said):
    (tmp_path / "secret").write_bytes(data)
    with pytest.raises(ValueError, match=said):
        Secret(file=tmp_path / "secret")


@pytest.mark.parametrize("given", [("hunter2", "file"), (b"hunter2",), (lambda user: "",), (None, ".")])
def test_wrong_options(given):
    with pytest.raises(ValueError, match=r"^password") as raised:
        Secret(*given)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(("function", "said"), [(lambda: int("hunter2"), "ValueError"), (lambda: b"hunter2", "bytes")])
async def test_a_failing_function_shows_no_secret(function, said):
    with pytest.raises(SecretUnavailable, match=said) as raised:
        await Secret(function).read()
    assert "hunter2" not in str(raised.value)
    assert raised.value.__context__ is None


async def test_a_function_has_a_time_limit():
    with pytest.raises(SecretUnavailable, match="did not return"):
        await Secret(asyncio.Event().wait).read(0.01)


def test_a_tls_file_that_is_being_replaced_is_an_outage(tmp_path):
    with pytest.raises(SecretUnavailable, match=r"ca=.*cannot be read"):
        current_tls(str(tmp_path / "ca.pem"), None, None)


async def test_a_hanging_function_holds_up_nothing_else():
    answer, threads = threading.Event(), []

    def hanging():
        threads.append(threading.current_thread())
        answer.wait()
        return "late"

    secret = Secret(hanging)
    try:
        for _ in range(40):
            with pytest.raises(SecretUnavailable, match="not return"):
                await secret.read(0.001)
        await eventually(lambda: len(threads) == 32)
        assert await asyncio.to_thread(lambda: all(one.daemon for one in threads))
    finally:
        answer.set()
    await eventually(lambda: not any(one.is_alive() for one in threads))
    assert await secret.read() == "late"
