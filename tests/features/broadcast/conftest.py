from tests.generated.guarantees.conftest import redis_server, shared_redis_cluster, site  # noqa: F401
