"""Jobs: the state, progress, result and cancellation of a message by its id, and one message after a set of them."""

from streamfw.contracts.store.jobs import JobState, JobStore

from .component import Jobs
from .job import Finished, Job, JobFailed, UnknownJob
from .ledger import Ledger
from .progress import Progress

__all__ = ["Finished", "Job", "JobFailed", "JobState", "JobStore", "Jobs", "Ledger", "Progress", "UnknownJob"]
