"""Publishing to queue tables, and waking subscribers.

A *kept* message is stored even if its queue has no subscriber yet, and waits for the first group.
"""
