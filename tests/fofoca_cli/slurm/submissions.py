"""Build batch job submissions for tests."""

import json

from fofoca_cli.slurm.options.request import Submission, job_body
from fofoca_cli.slurm.options.sbatch_options import SBATCH
from node.api.schema.job_schema import read_submission
from scheduler.model.job import JobSpec


def submitted(options: str) -> JobSpec:
    """Return the spec of a job on equal nodes, whose amounts do not depend on a placement."""
    submission = Submission(text="#!/bin/sh\n", name="job", directory="/home/ana")
    body = job_body(SBATCH.parse(options.split()).values, submission, has_equal_nodes=True)
    spec = read_submission(json.dumps(body).encode())
    assert isinstance(spec, JobSpec)
    return spec
