"""Jobs: messages with a stored record, by whose id you can read their state, progress and result, or cancel them.

A *job* is a message whose state (waiting, running, done, ...) is kept as a *record* in a store. That record never says
"running". A second row says that, the *report* of the job's handler. A job's *round* is a series of attempts, counted
from 1, and a requeue of its dead letter starts the next round. A job has *details* if its record also keeps the
message's body (the *input*) and the history of attempts.

A *set* is the jobs of one `Jobs.publish_all`, its *members*. When all have ended, one *final message* is published,
which is a job too. The transaction that publishes it *seals* the set.
"""

from streamfw.contracts.store.jobs import JobState, JobStore

from .component import Jobs
from .job import Finished, Job, JobFailed, UnknownJob
from .ledger import Ledger
from .progress import Progress

__all__ = ["Finished", "Job", "JobFailed", "JobState", "JobStore", "Jobs", "Ledger", "Progress", "UnknownJob"]
