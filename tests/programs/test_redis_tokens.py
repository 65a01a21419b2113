"""A service logs in to Redis with a `CredentialProvider` of redis-py, as the manual describes."""

import pytest


@pytest.mark.redis
def test_a_service_goes_on_when_the_server_ends_the_logins_of_an_expired_token(project, own_redis):
    def issue(token):
        (project.folder / "next").write_text(token)
        client.execute_command(f"ACL SETUSER shop on >{token} ~* &* +@all")
        (project.folder / "next").replace(project.folder / "token")

    project.add("redis_tokens")
    with own_redis.client() as client:
        issue("first-token")
        client.xadd("orders", {"body": 1})
        worker = project.start("streamfw", "run", "shop:app", REDIS_URL=f"redis://shop@127.0.0.1:{own_redis.port}")
        worker.until(lambda: "shipped 1" in worker.output)

        issue("second-token")
        client.execute_command("ACL SETUSER shop <first-token")
        assert client.client_kill_filter(user="shop") > 0
        client.xadd("orders", {"body": 2})
        worker.until(lambda: "shipped 2" in worker.output)
    assert set(worker.stop().splitlines()) == {"shipped 1", "shipped 2"}
    assert "-token" not in worker.errors
