"""The steps that an order has passed."""

from django.db import models


class Step(models.Model):
    name = models.TextField()
    order = models.TextField()
