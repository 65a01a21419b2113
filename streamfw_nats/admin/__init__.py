"""Commands for operators: the status of groups, dead letters, and purges."""
