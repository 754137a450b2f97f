"""Give a workflow an ID, which comes from its home's sequence of job IDs and directly precedes its first job's.

The ID needs no record of its own, because it is the text of `JobSpec.workflow`. Up to release 0.10, that field had 16
random hexadecimal digits, and a workflow had no ID.
"""

from scheduler.model.job_id import home_number, make_job_id, split_job_id

NEW_WORKFLOW = "new"
"""The `JobSpec.workflow` of submitted jobs that form a new workflow. The home replaces it with the ID."""


def workflow_id(workflow: str, job_id: int) -> int:
    """Return the ID of a job's workflow, given its `JobSpec.workflow`, or 0 if there is no such ID."""
    id_ = int(workflow) if workflow.isdecimal() else 0
    # A random identifier can consist of decimal digits.
    return id_ if id_ < job_id and home_number(id_) == home_number(job_id) else 0


def first_job_id(id_: int) -> int:
    """Return the ID of a workflow's first job."""
    sequence, number = split_job_id(id_)
    return make_job_id(sequence + 1, number)
