"""A queue of RabbitMQ may have an argument that is newer than streamfw."""

import pytest


@pytest.mark.rabbit
def test_an_unknown_argument_is_accepted_and_a_misspelt_one_is_not(project, rabbit):
    project.add("new_arguments")
    project.use_broker(rabbit.url)
    refused = project.start("streamfw", "run", "shop:app", ARGUMENT="x-queue-leader-locater")
    refused.wait(code=1)
    assert refused.errors.count("did you mean 'x-queue-leader-locator'?") == 2

    worker = project.start("streamfw", "run", "shop:app", ARGUMENT="x-member-placement-tag")
    worker.until(lambda: "runs with 2 subscribers" in worker.errors)
    for name in ("orders", "audit"):
        project.run("streamfw", "publish", name, "1")
    assert sorted(worker.stop_after(2)) == ["noted 1", "shipped 1"]
