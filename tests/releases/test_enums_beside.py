"""Names that are members of ``class Names(str, Enum)``, beside a release that stored them as ``Names.ORDERS``."""

import pytest

from .conftest import HERE, only
from .test_details_beside import database_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("releases")]


@only("3bc780cc")
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql", "redis", "nats"])
def test_both_releases_have_the_same_marks_letters_and_unique_keys(release, kind, request):
    def printed(run, ids):
        return run(HERE / "enums_beside.py", broker, store, *ids.split()).strip()

    if kind in ("redis", "nats"):
        store = database_of("sqlite", request)[0]
        broker = request.getfixturevalue(f"own_{kind}").url
    else:
        store = database_of(kind, request)[0]
        broker = store
    assert printed(release.then, "a bad1") == "a bad1 | bad1 | new"
    assert printed(release.now, "a b bad2") == "b bad2 | bad1 bad2 | kept"
    assert printed(release.then, "b c") == "c | bad1 bad2 | kept"


@only("3bc780cc")
def test_a_scope_that_is_not_text_keeps_its_marks(release, request):
    url = database_of("sqlite", request)[0]
    assert release.then(HERE / "scopes_beside.py", url).strip() == "1 1 1 1"
    assert release.now(HERE / "scopes_beside.py", url).strip() == "0 0 0 0"
