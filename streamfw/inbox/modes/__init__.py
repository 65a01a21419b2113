"""The modes of an inbox, one per module. `base` has the steps that they share."""
