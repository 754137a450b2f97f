"""Convert a site and its jobs with the code of `fofoca slurm import` and `sbatch`."""

from typing import Any

from fofoca_cli.slurm import settings_writer
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.options.request import Submission, job_body
from fofoca_cli.slurm.options.sbatch_options import SBATCH
from fofoca_cli.slurm.site_import.account_dump import Settings
from fofoca_cli.slurm.site_import.slurm_conf import read_slurm_conf
from fofoca_cli.slurm_import import site_settings
from scheduler.model.resources import Resources
from tests.simulation.slurm_sites.workloads import DIRECTORY, USERS, Job

IDLE_S = 30
"""A workload is over when nothing has run for this long."""


def capacities(site: str) -> list[Resources]:
    """Return the sizes of the nodes n1, n2 and so on."""
    sizes = {}
    for group in read_slurm_conf((DIRECTORY / f"{site}.conf").read_text()).nodes:
        gpus = (("gpu", group.gpus),) if group.gpus else ()
        sizes |= dict.fromkeys(group.names, Resources(1000 * group.processors, group.memory_mib << 20, gpus))
    return [sizes[name] for name in sorted(sizes)]


def imported_settings(site: str) -> Settings:
    """Return a site's settings in the order for writing."""
    conf = DIRECTORY / f"{site}.conf"
    qos = conf.with_suffix(".qos")
    dump = DIRECTORY / "accounts.dump"
    settings, _ = site_settings(str(conf), str(dump), str(qos) if qos.exists() else None, AccountTree([]))
    return dict(settings_writer.changes(settings, {}))


def home_of(job: Job) -> str:
    return f"n{USERS.index(job.user) + 1}"


def request_body(job: Job) -> dict[str, Any]:
    """Return the request of sbatch, with the simulated command `sleep SECONDS EXIT_CODE` in place of the script."""
    run_s = job.run_s
    if job.state in ("COMPLETED", "FAILED"):
        # The measured time includes the latency of the host on which Slurm ran, so both schedulers bear it.
        run_s = job.attempts[-1].end_s - job.attempts[-1].start_s
    body = job_body(SBATCH.parse(job.options.split()).values, Submission("#!/bin/sh", job.job_class, "/"))
    for field in ("script", "sizing", "image", "network"):
        del body[field]
    return body | {"argv": ["sleep", str(run_s), str(job.exit_code)]}
