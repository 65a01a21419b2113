"""Rules for queues in tables: leases, renewal and suspects. A back end supplies the statements, as a `TableStatements`.

The rules are the fetch loop (`TableSource`), the claims and the rows that may have crashed a process (`Claims`),
settlement (`OutcomeWriter`), renewal, the release of waiting retries to the table (`RequeueBuffer`), and the election
of the replica that reacts to wake-ups (`Candidate`).
"""
