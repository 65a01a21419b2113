"""Jobs: messages with a stored record, by whose id you can read their state, progress and result, or cancel them.

A set of jobs can also publish one further message when all of them have ended.
"""

from streamfw.contracts.store.jobs import JobState, JobStore

from .component import Jobs
from .job import Finished, Job, JobFailed, UnknownJob
from .ledger import Ledger
from .progress import Progress

__all__ = ["Finished", "Job", "JobFailed", "JobState", "JobStore", "Jobs", "Ledger", "Progress", "UnknownJob"]
