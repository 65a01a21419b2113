"""The ledger's table."""

from django.db import models


class Entry(models.Model):
    id = models.BigAutoField(primary_key=True)
    step = models.TextField()
    payment = models.UUIDField()
    amount = models.DecimalField(max_digits=12, decimal_places=2)

    class Meta:
        db_table = "ledger"
