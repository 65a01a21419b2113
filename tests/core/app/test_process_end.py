"""A process ends after its drain, whatever keeps it. Its forked children do not end it."""

import signal
from pathlib import Path

import pytest

from tests.core.app.test_process import LOOPS, program

SERVICE = """
import concurrent.futures, hashlib, logging, multiprocessing, os, re, signal, threading, time
import streamfw.app.exit_deadline
logging.basicConfig(stream=sys.stdout, level=logging.INFO)
streamfw.app.exit_deadline.STALL_GRACE_SECONDS = 0.5
streamfw.engine.runtime.worker_drain.GRACE_SECONDS = 0.5

def hang():
    say("begun")
    time.sleep(600)

def in_c():
    say("begun")
    hashlib.pbkdf2_hmac("sha512", b"a", b"b", 2**31 - 1)

async def stubborn():
    say("begun")
    while True:
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            pass

@subscriber("orders")
async def ship(order: int) -> None:
    {}

App(ship, broker="memory://", lifespan=publishing, drain_timeout={}).run()
"""
KEPT = {
    "to_thread": ("await asyncio.to_thread(hang)", "in hang"),
    "own executor": ("concurrent.futures.ThreadPoolExecutor().submit(hang)", "in hang"),
    "task": ("asyncio.create_task(stubborn())", "ignores its cancellation: <Task"),
    "blocked loop": ("hang()", "blocks the event loop, or other code does"),
    "blocked in C": ("in_c()", "in in_c"),
}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("name", KEPT)
async def test_the_process_ends_and_says_what_kept_it(tmp_path: Path, name: str) -> None:
    code, said = KEPT[name]
    async with program(tmp_path, SERVICE.format(code, 0.1), STREAMFW_WATCHDOG="0") as running:
        await running.until("begun")
        running.send(signal.SIGTERM)
        ended, out, _ = await running.end()
    assert ended == 1
    assert said in out.partition("drain_timeout=0.1 is over, ending the process")[2]


@pytest.mark.slow
async def test_a_lifespan_that_never_closes(tmp_path: Path) -> None:
    source = """
    import streamfw.app.exit_deadline
    streamfw.app.exit_deadline.CLOSE_GRACE_SECONDS = 0.5
    async def lifespan():
        asyncio.get_running_loop().call_later(0.1, say, "running")
        yield
        await asyncio.sleep(600)
    App(lifespan=lifespan, drain_timeout=0).run()
    """
    async with program(tmp_path, source) as running:
        await running.until("running")
        running.send(signal.SIGTERM)
        code, _, errors = await running.end()
    assert code == 1
    assert "the lifespan, a component or a broker has not closed" in errors


@pytest.mark.slow
@pytest.mark.parametrize("then", ["time.sleep(1.5); say('went on')", "threading.Timer(1.5, say, ['went on']).start()"])
async def test_a_program_may_go_on_after_run(tmp_path: Path, then: str) -> None:
    source = SERVICE.format("say('begun')", 0) + then
    async with program(tmp_path, source) as running:
        await running.until("begun")
        running.send(signal.SIGTERM)
        code, out, _ = await running.end()
    assert (code, out.splitlines()[-1]) == (0, "went on")


@pytest.mark.slow
@LOOPS
async def test_a_second_signal_ends_a_blocked_loop(tmp_path: Path, uvloop: str) -> None:
    async with program(tmp_path, SERVICE.format("in_c()", 600), STREAMFW_UVLOOP=uvloop) as running:
        await running.until("begun")
        running.send(signal.SIGTERM)
        await running.until("SIGTERM: draining")
        running.send(signal.SIGINT)
        assert (await running.end())[0] == 130


@pytest.mark.slow
@LOOPS
async def test_signal_handlers_of_the_application_hold(tmp_path: Path, uvloop: str) -> None:
    source = """
    import signal
    @subscriber("orders")
    async def ship(order: int) -> None:
        say("begun")

    async def lifespan(app):
        for number in (signal.SIGHUP, signal.SIGUSR1):
            asyncio.get_running_loop().add_signal_handler(number, say, number.name)
        await app.publish("orders", 1)
        yield

    App(ship, broker="memory://", lifespan=lifespan).run()
    """
    async with program(tmp_path, source, STREAMFW_UVLOOP=uvloop) as running:
        await running.until("begun")
        for number in (signal.SIGHUP, signal.SIGUSR1):
            running.send(number)
            await running.until(number.name)
        running.send(signal.SIGTERM)
        code, _, errors = await running.end()
    assert code == 0
    assert "SIGTERM: draining" in errors


@pytest.mark.slow
async def test_a_signal_reaches_a_blocked_loop_although_the_lifespan_has_added_a_signal_handler(tmp_path: Path) -> None:
    source = """
    import signal, time
    import streamfw.app.exit_deadline
    streamfw.app.exit_deadline.STALL_GRACE_SECONDS = 0.1

    @subscriber("orders")
    async def ship(order: int) -> None:
        say("begun")
        time.sleep(600)

    async def lifespan(app):
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)
        await app.publish("orders", 1)
        yield

    App(ship, broker="memory://", lifespan=lifespan, drain_timeout=0.1).run()
    """
    async with program(tmp_path, source, STREAMFW_UVLOOP="0", STREAMFW_WATCHDOG="0") as running:
        await running.until("begun")
        running.send(signal.SIGTERM)
        code, _, errors = await running.end()
    assert code == 1
    assert "SIGTERM: draining" in errors


@pytest.mark.slow
async def test_a_hangup_is_no_second_signal(tmp_path: Path) -> None:
    source = """
    import logging, signal
    logging.basicConfig(stream=sys.stdout, level=logging.INFO)
    may_finish = asyncio.Event()

    @subscriber("orders")
    async def ship(order: int) -> None:
        say("begun")
        await may_finish.wait()

    async def lifespan(app):
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, may_finish.set)
        await app.publish("orders", 1)
        yield

    App(ship, broker="memory://", lifespan=lifespan).run()
    """
    async with program(tmp_path, source) as running:
        await running.until("begun")
        running.send(signal.SIGTERM)
        await running.until("SIGTERM: draining")
        running.send(signal.SIGHUP)
        running.send(signal.SIGUSR1)
        code, _, _ = await running.end()
    assert code == 0


FORKS = """
import multiprocessing, os, signal, time, warnings
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
forking = multiprocessing.get_context("fork")

@subscriber("orders", run_in=os.environ["RUN_IN"])
def ship(order: int) -> None:
    with forking.Pool(2) as pool:
        assert pool.map(abs, [-1, -2]) == [1, 2]
    for _ in range(10):  # at once, so that some signals come before the child has run
        child = forking.Process(target=time.sleep, args=(600,))
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
    say("handled")

if __name__ == "__main__":
    App(ship, broker="memory://", lifespan=publishing).run()
"""


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("uvloop", "run_in"), [("true", "thread"), ("false", "thread"), ("true", "process")])
async def test_signals_to_forked_children_end_only_them(tmp_path: Path, uvloop: str, run_in: str) -> None:
    async with program(tmp_path, FORKS, STREAMFW_UVLOOP=uvloop, RUN_IN=run_in) as running:
        await running.until("handled")
        running.send(signal.SIGINT)
        code, _, errors = await running.end()
    assert code == 0
    assert "SIGINT: draining" in errors
    assert "SIGTERM" not in errors
