"""Run the workloads on real Slurm, and store its schedules.

Each workload gets its own cluster on the loopback interface. This needs root and the packages that slurm.sh names.
"""

import csv
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from tests.references import read_reference, write_reference
from tests.simulation.slurm_sites.workloads import DIRECTORY, IMPOSSIBLE, SEEDS, USERS, Attempt, Job, generate

SCRIPT = DIRECTORY.parents[1] / "fofoca_cli/slurm/reference/slurm.sh"
FIRST_PORT = 18_000
PORTS_PER_CLUSTER = 20
POLL_S = 15
WORKLOAD_S_MAX = 3600
PROMPT_SCHEDULING = """
SchedulerParameters=bf_interval=1,bf_resolution=1,bf_window=120,sched_interval=1,batch_sched_delay=0,sched_min_interval=0
AuthInfo=socket={state}/munge/sock,cred_expire=10
JobAcctGatherType=jobacct_gather/none
"""
"""Slurm's default delays suit jobs that run for hours. A requeued job waits for `cred_expire` seconds."""


class Slurm:
    """A running Slurm cluster."""

    def __init__(self, state: Path) -> None:
        self._environment = {
            "PATH": os.defpath,
            "SLURM_CONF": str(state / "slurm.conf"),
            "SLURM_TIME_FORMAT": "%s",
        }

    def run(self, *command: str, user: str = "root") -> str:
        # Every command warns about the keys that a site overrides.
        result = subprocess.run(
            command, env=self._environment, user=user, group=user, cwd="/", text=True, capture_output=True, check=False
        )
        assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
        return result.stdout.strip()


@contextmanager
def running_slurm(conf: Path, port: int) -> Iterator[Slurm]:
    with tempfile.TemporaryDirectory(prefix="fofoca-slurm-") as directory:
        state = Path(directory)
        lines = [_on_loopback(line, state, port) for line in conf.read_text().splitlines()]
        (state / "site.conf").write_text("\n".join(lines) + PROMPT_SCHEDULING.format(state=state))
        node_count = sum(line.startswith("NodeName=") for line in lines)
        qos = _read_qos(conf.with_suffix(".qos"))
        environment = os.environ | {"SITE": str(state / "site.conf"), "PORT": str(port), "QOS": ",".join(qos)}
        try:
            subprocess.run(["bash", SCRIPT, "up", state, str(node_count)], env=environment, check=True)
            slurm = Slurm(state)
            slurm.run("sacctmgr", "-i", "add", "user", ",".join(USERS), "account=users")
            for name, limits in qos.items():
                slurm.run("sacctmgr", "-i", "modify", "qos", name, "set", *limits)
            yield slurm
        finally:
            subprocess.run(["bash", SCRIPT, "down", state], check=True)


def _on_loopback(line: str, state: Path, port: int) -> str:
    """Give the node that a line defines an address, and empty files as its GPUs."""
    node = re.match(r"NodeName=n(\d+)", line)
    if node is None:
        return line
    if gpus := re.search(r"Gres=gpu:(\d+)", line):
        for index in range(int(gpus[1])):
            (state / f"gpu{index}").touch()
        with (state / "gres.conf").open("a") as file:
            print(f"{node[0]} Name=gpu File={state}/gpu[0-{int(gpus[1]) - 1}]", file=file)
    return f"{line} NodeHostname=n{node[1]} NodeAddr=127.0.0.1 Port={port + 2 + int(node[1])}"


def _read_qos(file: Path) -> dict[str, list[str]]:
    """Return the limits of each QOS as arguments of sacctmgr."""
    rows = csv.DictReader(file.read_text().splitlines() if file.exists() else [], delimiter="|")
    return {row.pop("Name"): [f"{key}={value}" for key, value in row.items() if value] for row in rows}


def _run_workload(slurm: Slurm, jobs: list[Job]) -> list[Job]:
    origin_s = int(time.time()) + 5
    by_id = {}
    try:
        for job in jobs:
            time.sleep(max(0, origin_s + job.submit_s - time.time()))
            script = f"--wrap=sleep {job.run_s}; exit {job.exit_code}"
            options = ["--parsable", "--output=/dev/null", f"--job-name={job.job_class}", *job.options.split()]
            by_id[slurm.run("sbatch", *options, script, user=job.user)] = job
        while set(slurm.run("squeue", "--noheader", "--format=%j").splitlines()) - {IMPOSSIBLE}:
            assert time.time() < origin_s + WORKLOAD_S_MAX, slurm.run("squeue")
            time.sleep(POLL_S)
        time.sleep(POLL_S)  # The accounting database lags behind the controller.
        _add_outcomes(slurm, by_id, origin_s)
    finally:
        slurm.run("scancel", "--quiet", "--account=users")
    return jobs


def _add_outcomes(slurm: Slurm, by_id: dict[str, Job], origin_s: int) -> None:
    records = slurm.run(
        "sacct", "-anPXD", f"--jobs={','.join(by_id)}", "--format=jobid,submit,start,end,nodelist,state"
    )
    for record in sorted(records.splitlines()):
        job_id, submit, start, end, nodes, state = record.split("|")
        job = by_id[job_id]
        job.state = state
        if not job.attempts:
            job.submit_s = int(submit) - origin_s
        if start.isdigit() and end.isdigit():
            job.attempts.append(Attempt(int(start) - origin_s, int(end) - origin_s, nodes))


def record(sites: list[str]) -> None:
    """Run all workloads of the sites at the same time, which takes about half an hour."""
    workloads = [(site, seed) for site in sites for seed in SEEDS]
    with ExitStack() as clusters, ThreadPoolExecutor(len(workloads)) as pool:
        runs = {}
        for number, (site, seed) in enumerate(workloads):
            port = FIRST_PORT + number * PORTS_PER_CLUSTER
            slurm = clusters.enter_context(running_slurm(DIRECTORY / f"{site}.conf", port))
            runs[site, seed] = pool.submit(_run_workload, slurm, generate(site, seed))
        for site in sites:
            jobs = {f"{seed}.{index}": job for seed in SEEDS for index, job in enumerate(runs[site, seed].result())}
            write_reference(DIRECTORY / f"{site}.json", slurm.run("sinfo", "--version"), msgspec.to_builtins(jobs))


def recorded(site: str, seed: int) -> list[Job]:
    """Return Slurm's stored schedule of a workload."""
    jobs = read_reference(DIRECTORY / f"{site}.json")
    return [msgspec.convert(job, Job) for key, job in jobs.items() if key.startswith(f"{seed}.")]
