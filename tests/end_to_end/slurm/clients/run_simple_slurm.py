"""Use simple_slurm to find and cancel a queued job, and to run an array that depends on another job."""

import time
from datetime import timedelta
from pathlib import Path

from simple_slurm import Slurm

sleeper = Slurm("-J", "sleeper", "--mem", "100M", parsable=True)
job = sleeper.sbatch("exec sleep 600")
sleeper.squeue.update_squeue()
assert list(sleeper.squeue.get_filtered_jobs("sleeper")) == [job]
sleeper.scancel.cancel_job(job)

before = Slurm(job_name="first", mem="100M", time=timedelta(minutes=5), parsable=True).sbatch("sleep 1")
array = Slurm(array=range(3, 5), mem="100M", dependency={"afterok": before}, output="%A_%a.out", parsable=True)
job = array.sbatch("echo", Slurm.SLURM_ARRAY_TASK_ID)
files = [Path(f"{job}_{index}.out") for index in (3, 4)]
while not all(file.exists() and file.read_text() for file in files):
    time.sleep(0.2)
assert [file.read_text() for file in files] == ["3\n", "4\n"]
array.squeue.update_squeue()
while array.squeue.jobs:  # a task exits shortly after writing its output
    time.sleep(0.2)
    array.squeue.update_squeue()
