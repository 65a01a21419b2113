"""A service shares a Redis with programs that use redis-py."""

import re

import pytest

pytestmark = pytest.mark.redis


@pytest.fixture
def client(project, own_redis):
    project.add("shared_redis")
    project.variables["REDIS_URL"] = own_redis.url
    with own_redis.client() as client:
        yield client


def advised_variable(refused):
    refused.wait(code=1)
    return re.search(r"(STREAMFW_\w+)=true", refused.errors)[1]


@pytest.mark.parametrize(("first_writer", "kept"), [("redis-py", 21), ("streamfw", 0)])
def test_a_stream_is_trimmed_only_if_we_have_written_first(project, client, first_writer, kept):
    def publish():
        project.run("streamfw", "publish", "orders", "20", "--app", "shop:app")

    worker = project.start("streamfw", "run", "shop:app")
    worker.until(lambda: client.exists("orders"))
    if first_writer == "streamfw":
        publish()
    for order in range(20):
        client.xadd("orders", {"body": order})
    if first_writer == "redis-py":
        publish()
    assert len(worker.stop_after(21)) == 21
    assert client.xlen("orders") == kept


@pytest.mark.parametrize("broker", ["default", "event_bus"])
def test_the_advice_for_a_stock_server_works(project, client, broker):
    client.config_set("appendonly", "no")
    project.variables["BROKER"] = broker
    publish = ("streamfw", "publish", "orders", "1", "--app", "shop:app")
    run = ("streamfw", "run", "shop:app")
    variable = f"STREAMFW_BROKERS__{broker.upper()}__ACCEPT_DATA_LOSS"
    assert advised_variable(project.start(*run)) == advised_variable(project.start(*publish)) == variable
    project.variables[variable] = "true"
    project.run(*publish)
    assert project.start(*run).stop_after(1) == ["shipped 1"]


def test_the_advice_works_for_a_command_without_an_app(project, client, own_redis):
    client.config_set("appendonly", "no")
    publish = ("streamfw", "publish", "orders", "1", "--broker", own_redis.url)
    project.run(*publish, **{advised_variable(project.start(*publish)): "true"})
    assert client.xlen("orders") == 1
