"""A decoder's bug is found by its line, and the log has no value of the message."""

CARD = "4111111111111111"
QUEUES = ("model", "struct", "batch", "child", "header", "reply", "result")


def test_the_log_says_where_a_decoder_has_raised(project):
    project.add("failing_decoders")
    project.use_broker("sqlite:///queues.db")
    line = (project.folder / "shop.py").read_text().splitlines().index("    return LIMITS[card]") + 1

    worker = project.start("python", "shop.py")
    worker.until(lambda: "shop runs with" in worker.errors)
    for queue in QUEUES:
        project.run("streamfw", "publish", queue, f'{{"card": "{CARD}"}}', f"--header=card={CARD}", "--app=shop:app")
    worker.until(lambda: worker.errors.count(".dead") == len(QUEUES))
    worker.stop()

    assert CARD not in worker.errors
    for queue in QUEUES:
        (record,) = [record for record in worker.errors.splitlines() if f"{queue}.dead" in record]
        assert "has raised KeyError" in record
        assert f"at shop.py:{line} in check_limit" in record
