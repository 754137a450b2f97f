"""Run tools through Pulsar with Galaxy's Slurm plugin and job script, which queries the job's resources."""

import time
from pathlib import Path

from pulsar.core import PulsarApp
from pulsar.managers.queued_cli import CliQueueManager


def launch(name, line):
    job = manager.setup_job(name, "tool", "1.0")
    manager.launch(job, line)
    return job


def until(job, state):
    while manager.get_status(job) != state:
        time.sleep(0.5)


app = PulsarApp(staging_directory=str(Path("staging").resolve()), conda_auto_init=False, conda_auto_install=False)
try:
    options = {"job_plugin": "Slurm", "job_time": "10:00", "job_ncpus": "2", "job_--mem-per-cpu": "60M"}
    manager = CliQueueManager("slurm", app, **options)
    good = launch("1", 'echo "$GALAXY_SLOTS $GALAXY_MEMORY_MB $GALAXY_MEMORY_MB_PER_SLOT"')
    bad = launch("2", "sh -c 'echo no reads >&2; exit 3'")
    for job in (good, bad):
        until(job, "complete")
    assert (manager.return_code(good), manager.job_stdout_contents(good)) == (0, b"2 120 60\n")
    assert (manager.return_code(bad), manager.job_stderr_contents(bad)) == (3, b"no reads\n")

    long = launch("3", "echo begun; sleep 600")
    until(long, "running")
    while b"begun" not in manager.job_stdout_contents(long):
        time.sleep(0.3)
    manager.kill(long)
    while b"CANCELLED" not in manager.job_stderr_contents(long):
        time.sleep(0.3)
finally:
    app.shutdown()
