"""The app of Celery's worker. Its guide to optimizing advises a large prefetch for short tasks."""

from typing import Any

from celery import Celery

app = Celery("bench")
app.conf.update(worker_prefetch_multiplier=128, worker_disable_rate_limits=True)


@app.task(name="total")  # type: ignore[untyped-decorator]  # Celery has no types
def total(id: int, customer: str, quantity: int, note: str) -> dict[str, Any]:
    return {"id": id, "total": 3 * quantity}
