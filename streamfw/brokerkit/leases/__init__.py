"""The logic that all queues in database tables share. A back end supplies its statements, as a `TableReader`.

A *lease* is a claim that expires unless the process renews it, so the rows of a dead process become free again. Its
*term* is the duration that the server stores. A claim writes an expiry and a random *token* into its rows. Later
statements test a *fence*: a value, usually that token, which proves that a row is still ours.

- A *late success* is the acknowledgement of a lost row, which still removes the row.
- A *waiter* is a row whose key names a lock that is taken.
- A *shard* is a share of the keys, chosen by their hash, that one member owns at a time.
- Replicas may elect a *leader*. The others are then on *standby*: they ignore notifications of new messages, and poll.

Start reading at `source.py`. The main parts are:
- `TableSource`: the fetch loop.
- `TableReader` and `Locks`: the parts of a source that depend on the table, and on the form of its claims.
- `ClaimState`: when to claim.
- `Claims`: one claim, including the rows that may have crashed a process.
- `OutcomeWriter`: settlement.
- `Renewer`: the renewal of leases.
- `Requeuer`: moves retries that wait in the process back into the table.
- `Candidate`: the election of the replica that reacts to notifications of new messages.
"""
