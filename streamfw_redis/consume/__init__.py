"""Sources for streams and channels.

- The rules for leases (`streamfw.brokerkit.leases`) speak of a table with rows. Here a *row* is a pending entry.
- A *sweep* takes entries away from dead consumers, and trims finished ones.
- After a poll that finds nothing, a source *rests*: `IdleGroups` polls for it.
"""
