"""Enforces each `Limit` of a subscriber.

A limit bounds how many handlers run at once, or how many start per period. `limit_setup` decides whether the process, a
store or the source enforces a limit, and `limiter` makes handlers wait. `gate` counts in one process, and
`reservations` counts over all processes in a store. What a back end supplies is in `streamfw.contracts.limits`.

A limit with `per=` is a *rate*, such as 100 starts per minute. Under any other limit, each running handler needs a
*permit*, the right to run one handler. A *lock* is a `NamedLimit` of one running handler per key. A *gate* is the state
of one limit in one process, which a handler must pass to start. A *turn* is a waiting handler's place under a limit or
a quota.

The subscriptions of a template share its workers, by `worker_quota`. The template's *capacity* is the number of calls
for which messages may be fetched. A subscription fetches once `fetch_queue` has *admitted* it.
"""
