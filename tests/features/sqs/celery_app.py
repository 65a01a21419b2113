"""An ordinary Celery app. As a program, it sends its tasks."""

import os
from pathlib import Path

from celery import Celery

app = Celery("celery_app", broker=os.environ["AWS_ENDPOINT_URL"].replace("http:", "sqs:"))
app.conf.update(task_acks_late=True, broker_transport_options={"is_secure": False, "region": "eu-west-1"})


@app.task(bind=True, name="note")
def note(self, file, number):
    if file == "plain" and number == 3 and not self.request.retries:
        raise self.retry(countdown=0.1)
    with Path(file).open("a") as stream:
        print(number, file=stream)


if __name__ == "__main__":
    for number in range(12):
        note.delay("plain", number)
        note.apply_async(("ordered", number), queue="celery.fifo")
