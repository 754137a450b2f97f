"""Request only the common fields of listed jobs if a command needs no others. This halves the size of a long list."""

from collections.abc import Iterable

_OF_JOB = (
    "name home owner state frozen started_unix_s waits_for why why_code why_limit listed untried task_time_limits_s "
    "qos_priority cancelled_by operator_holds"
)
_OF_REQUEST = (
    "cpu_milli time_limit_s priority partition partitions account reservation qos licences nodes tasks_per_node "
    "components array tasks title directory uid whole_node original_job elements_have_ids flexible "
    "script_components is_placeholder deadline_unix_s"
)
BRIEF_FIELDS = ",".join([*_OF_JOB.split(), *(f"asked.{name}" for name in _OF_REQUEST.split())])
"""The fields that `lines`, the filters of `job_selection.py` and `BRIEF_COLUMNS` read.

The previous release must have all of them.
"""

BRIEF_COLUMNS = frozenset({
    # squeue
    "ACCOUNT", "ARRAY_JOB_ID", "ARRAY_TASK_ID", "CPUS", "JOBID", "NAME", "NODELIST", "NODELIST(REASON)", "NODES",
    "PARTITION", "PRIORITY", "QOS", "REASON", "ST", "STATE", "SUBMIT_TIME", "TIME", "TIME_LEFT", "TIME_LIMIT", "USER",
    # sacct
    "Account", "AllocCPUS", "Elapsed", "End", "ExitCode", "JobID", "JobIDRaw", "JobName", "MaxRSS", "NodeList",
    "Partition", "Start", "State", "Submit", "Timelimit", "User",
})  # fmt: skip


def fields_for(headers: Iterable[str]) -> str | None:
    """Return the value of the query parameter `fields` for a table, or None if it needs all fields."""
    return BRIEF_FIELDS if BRIEF_COLUMNS.issuperset(headers) else None
