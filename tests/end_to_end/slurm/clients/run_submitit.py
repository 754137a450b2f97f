"""Use submitit to run a function, an array of functions, and a job that checkpoints on a signal and resumes after a
requeue.
"""

import os
import time
from pathlib import Path

import submitit


def add(one, two):
    return one + two, os.environ["SLURM_JOB_ID"]


class Counter:
    def __call__(self, done=0):
        if done:
            return done
        Path("counting").touch()
        while True:
            time.sleep(0.05)

    def checkpoint(self, done=0):
        return submitit.helpers.DelayedSubmission(self, done + 7)


executor = submitit.AutoExecutor(folder="logs/%j", cluster="slurm")
executor.update_parameters(timeout_min=5, slurm_partition="all", mem_gb=0.2, slurm_comment="a test")
counter = executor.submit(Counter())
one = executor.submit(add, 1, 2)
several = executor.map_array(add, [1, 2], [3, 4])
assert one.result() == (3, one.job_id)
results = [job.result() for job in several]
assert [total for total, _ in results] == [4, 6]
assert len({job for _, job in results}) == 2, "each element has an id of its own"
while not Path("counting").exists():
    time.sleep(0.1)
counter._interrupt()
assert counter.result() == 7
assert "Requeued job" in counter.stdout(), "both runs write to one log"
