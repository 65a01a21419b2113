"""The logic that all queues in database tables share. A back end supplies its statements, as a `TableReader`.

A process *claims* rows so that no other process takes them. A *lease* is a claim that expires unless the process renews
it, so the rows of a dead process become free again. To *settle* a row is to write its outcome.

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
