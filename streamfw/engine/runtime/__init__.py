"""The runtime: the way of a message from its source to its handler, and of its outcome back to the source.

A *delivery* is a message as a source hands it over. To *settle* it is to tell the broker its outcome, and to *release*
it is to give it back without counting an attempt. Each subscriber has one *pump*, the loop that fetches its deliveries,
runs their handlers and settles them. The pump starts the parts below and *drains* them, which is a graceful stop:
running handlers may finish, and no new ones start. `pump_parts` creates and connects the central parts.

- A delivery is *in flight* from its fetch until it is settled. It is *ready* while it waits for a worker.
- A *lane* is the fetched deliveries of one key or partition (`Delivery.lane`), which run one after another. Only the
  first of them has the lane, and the later ones are *parked* behind it.
- A *held* delivery waits in the process for a retry or a limit, or behind a delivery of its lane that does. A
  *postponed* one continues the delay of a retry that began in another process.
- A delivery is *lost* if this process's claim on it has ended too early, so that another process may have it. A claim
  or a commit is *in doubt* if it was sent, but no reply has come back.
- A *tick* is a run of the fetcher's periodic timer.

Start with `pump`. A delivery takes five steps:

1. Fetch. `Fetcher` (`fetcher`) fetches while `FetchBudget` (`fetch_budget`) allows it, and `prefetch_size` adapts that
   budget. `prefetch_release` and `start_failure_breaker` release what this process cannot start soon.
2. Wait. `ReadyQueue` (`ready_queue`) keeps the delivery until a worker is free. `Lanes` (`key_lanes`) parks it behind
   the earlier ones of its key.
3. Run. A worker of `WorkerPool` (`worker_pool`, `worker_pool_batches`, `worker_pool_shared_commit`) asks
   `start_checks` and `message_expiry`, and calls the handler through `handler_transaction`, `middleware_savepoints` and
   `lease_check`. `offload/` runs a blocking handler in a thread or a child process. `handler_timeouts` cancels an
   overdue one. `worker_context` and `message_snapshots` keep one call from changing the next, and `time_slices` lets
   the event loop run between calls.
4. Decide. `streamfw.outcome` turns the handler's result into an outcome. `OutcomeDispatcher` (`outcome_dispatcher`)
   carries out each outcome but an acknowledgement. A retry waits at its source if that is possible, and otherwise in
   `local_retries`. `retry_queue` then puts it before the new messages of step 2. `postponed_deliveries` continues a
   delay that began in another process.
5. Settle. `Settler` (`settler`) gives the outcomes to the source in groups, which frees the budget for step 1.
   It also retries what fails. `dead_letter_publisher` makes the dead letters that the source cannot, and
   `passed_on_letters` keeps those that a handler has read.

Beside these steps:

- The stop: `Pump.drain` lists its steps, and `worker_drain` says what it does to a running handler.
- State of a pump: `pump_plan` (its settings and counters) and `pump_lifecycle` (its phase).
- Control by the source: `pump_controller`, which pauses the workers by `worker_pauses`, and cancels their handlers by
  `key_handover`.
- Health: `pump_diagnosis` reads the records of `streamfw.engine.health`. `fetched_messages` measures what runs and
  waits in the process.
"""
