"""The advice for a member of ``class Names(str, Enum)`` keeps the queues, offsets and marks that 0.10.0 has stored."""

from uuid import uuid4

import pytest

from .conftest import only
from .history import HERE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.cases("repetition", kind=["kafka", "rabbit"])  # the same names
@only("372bb896")
@pytest.mark.parametrize("kind", ["sqlite", "kafka", "rabbit"])
def test_the_advice_keeps_messages_letters_and_marks(release, kind, request, tmp_path):
    value = uuid4().hex
    store = f"sqlite:///{tmp_path}/shop.db"
    broker = store
    if kind == "kafka":
        broker = request.getfixturevalue("kafka").url + "?create_topics=true"
    elif kind == "rabbit":
        broker = request.getfixturevalue("rabbit").url

    def printed(run, choice, ids):
        ids = ids.replace("#", value).split()
        return run(HERE / "storing_enum_names.py", broker, store, value, choice, *ids).strip().replace(value, "#")

    assert printed(release.then, "unchanged", "a bad1#") == "a bad1# | bad1#"
    with pytest.raises(AssertionError, match="write `__keep_stored_names__ = True` in the class Names"):
        printed(release.now, "unchanged", "a bad2#")
    # A replayed topic would bring "bad1" again, because a dead letter has no mark.
    assert printed(release.now, "keep", "a b bad2#") == "left b bad2# | bad1# bad2#"
