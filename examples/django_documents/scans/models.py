"""The documents. Views and handlers share their methods."""

from django.db import models

from streamfw import current_transaction


class Document(models.Model):
    scan = models.TextField()
    text = models.TextField(null=True)
    uploaded = models.DateTimeField(auto_now_add=True)
    job = models.TextField()  # the id of the job that splits it
    pages = models.TextField()  # the id of the set of its pages, once it is split

    def start(self, deadline: float) -> None:
        """Begin within `deadline` seconds, or never. The job commits with the caller's transaction."""
        from scans.handlers import events  # here, because that module imports the models

        # Celery: task.delay(..); delay_on_commit; expires=
        self.job = events.publish("documents", self.id, expires=deadline, using=current_transaction())
        self.save(update_fields=["job"])

    def tell(self, news: str, *, urgent: bool = False) -> None:
        """Send mails. Their queue is in the database, because Redis has no priorities."""
        from scans.handlers import events

        mails = [f"to {who}: document {self.id} {news}" for who in ("owner", "archive")]
        # Celery: group(..); priority=; countdown=
        events.publish_many(
            "mails",
            mails,
            broker="db",
            priority=0 if urgent else 5,
            delay=0 if urgent else 1,
            using=current_transaction(),
        )
