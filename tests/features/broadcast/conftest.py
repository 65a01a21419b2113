from tests.generated.guarantees.conftest import redis_server, shared_redis_cluster, site  # noqa: F401
from tests.releases.conftest import release, unpack  # noqa: F401
