"""A sample job and rules for tests of users' bounds."""

from scheduler.core.clock import WallClock
from scheduler.model.config import SchedulerConfig
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.store import ClusterSettings

GIB = 1 << 30
JOB = JobSpec(name="job", argv=("true",), request=Resources(1000, GIB), time_limit_s=60.0)


def rules_with(**named) -> JobPolicy:
    settings = ClusterSettings()
    entries = [
        settings.new_entry(name.replace("__", "/").replace("_", ":"), setting, 1, 0.0)
        for name, setting in named.items()
    ]
    settings.merge(entries, 0.0)
    return JobPolicy(SchedulerConfig(), settings, WallClock())
