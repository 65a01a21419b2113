"""A transactional handler that uses the rarer methods of Django's cursors. Its first attempt fails at the end."""

from typing import Annotated

from books.models import Entry
from django.db import connection

from streamfw import App, Attempt, Retry, subscriber


@subscriber("files", transactional=True)
def load(lines: list[str], attempt: Annotated[int, Attempt]) -> None:
    with connection.cursor() as cursor:
        with cursor.copy("copy ledger (step, amount) from stdin (format csv)") as copy:
            copy.write("\n".join(lines))
        total = sum(entry.amount for entry in Entry.objects.filter(step="sale").iterator(chunk_size=1))
        cursor.callproc("book_total", [total])
        (step,) = cursor.fetchone()
    if attempt == 1 and len(lines) > 1:
        raise Retry(after=0)
    print(step, total)


app = App(load, name="shop")
