"""The previous release decodes everything that an upgraded node sends or stores, whichever of its options a job uses.

The released agents are the judges. They decode each message and cluster object that they receive, and a rolled-back
agent decodes every row of its ledger before it starts.
"""

import os
import re
from functools import partial
from pathlib import Path

import pytest

from fofoca.transport.agents import Agents
from node.ledger.replacement import read_backup
from scheduler.model.cluster_version import PREVIOUS
from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User, temporary_account
from tests.upgrade import full_cluster, released
from tests.upgrade.checks import NEEDS_LXC
from tests.upgrade.mixed_lab import NODES, MixedLab
from tests.waiting import remaining

pytestmark = [
    pytest.mark.slow,
    NEEDS_LXC,
    pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True, ids=["previous"]),
]
UPGRADED = "n2"
BATCH_JOBS = 10
DECODING_ERROR = re.compile(r".*(?:unknown field|[Cc]annot decode|Invalid enum value|Expected `).*")
SCRIPTS = {
    "--mem=40M": {"SLURM_MEM_PER_NODE=40"},
    "-n2 --mem-per-cpu=20M": {"SLURM_MEM_PER_CPU=20", "SLURM_NTASKS=2"},
    "-N2 -n2 --mem=40M": {"SLURM_JOB_NUM_NODES=2", "SLURM_MEM_PER_NODE=40"},
    "-c2 --array=0-1 --mem-per-cpu=20M": {"SLURM_CPUS_PER_TASK=2", "SLURM_MEM_PER_CPU=20"},
    "--exclusive --mem=40M": {"SLURM_MEM_PER_NODE=40"},
    "--exclusive --mem-per-cpu=10M": {"SLURM_MEM_PER_CPU=10"},
    "--mem=0": set(),
    "--mem=40M : --mem=30M": {"SLURM_HET_SIZE=2"},
}
"""Options of `sbatch`, whose requests only that command composes, and variables that each script must see."""


@pytest.fixture
def lab(released_code, tmp_path):
    (tmp_path / "links").mkdir()
    lab = MixedLab(f"by{os.getpid() % 10_000}", released_code, tmp_path / "links")
    try:
        lab.up()
        lab.run_present_on(frozenset({UPGRADED}))
        lab.fofoca.environment["FOFOCA_API"] = lab.url(UPGRADED)
        yield lab
        for node in NODES:  # pytest shows this only after a failure
            print(f"--- {node}", Path(lab.node(node).log).read_text()[-5_000:], sep="\n")
    finally:
        lab.fofoca("lab", "down", timeout_s=120)


@pytest.fixture
def account():
    with temporary_account(f"fofoca-y{os.getpid() % 10_000}") as name:
        yield name


def test_every_option_runs_on_released_nodes_and_survives_a_rollback(account, lab, tmp_path):
    api = lab.client(UPGRADED)
    lab.fofoca.ok("slurm", "install", commands := Path(f"/run/fofoca-lab-{lab.fofoca.lab}.users/commands"))
    user = User(account, lab.fofoca, str(commands), UPGRADED)
    lab.fofoca.ok("node", "cordon", UPGRADED)
    run_scripts(user)
    lab.fofoca.ok("node", "uncordon", UPGRADED)
    gang = int(user.shell("sbatch --parsable -N3 -n3 --mem-per-cpu=20M --wrap 'sleep 100000'").out)
    eventually("the gang runs", lambda: lab.job(UPGRADED, gang)["state"] == "running")
    for options in SCRIPTS:
        assert user.shell(f"sbatch --hold {options} --wrap true").code == 0

    full_cluster.fill(lab.fofoca, api, tmp_path)
    lab.fofoca.ok("node", "backup", tmp_path / "node.backup")
    assert full_cluster.unused_features(read_backup(tmp_path / "node.backup").rows, PREVIOUS) == set()
    offer_held_jobs_to_released_nodes(lab)
    job_ids = {job["id"] for job in api.get("/v1/jobs", limit=10_000).json()}
    lab.run_present_on(frozenset())

    assert {job["id"] for job in lab.client(UPGRADED).get("/v1/jobs", limit=10_000).json()} >= job_ids
    assert [task["attempt"] for task in lab.job(UPGRADED, gang)["tasks"]] == [1, 1, 1]
    for node in NODES:
        assert DECODING_ERROR.findall(Path(lab.node(node).log).read_text()) == []


def run_scripts(user: User) -> None:
    for number, (options, variables) in enumerate(SCRIPTS.items()):
        result = user.shell(f"sbatch --wait --output=out{number} {options} --wrap env")
        assert result.code == 0, (options, result.err)
        assert variables <= set((user.home / f"out{number}").read_text().splitlines()), options


def offer_held_jobs_to_released_nodes(lab: MixedLab) -> None:
    """Release the held jobs, and cancel each once it has started on a released node or the queue has rejected it."""
    api = lab.client(UPGRADED)
    lab.fofoca.ok("node", "cordon", UPGRADED)
    held = [job["id"] for job in api.get("/v1/jobs", limit=10_000, state="pending").json()]
    started_count = 0
    for first in range(0, len(held), BATCH_JOBS):
        batch = held[first : first + BATCH_JOBS]
        for job in batch:
            api.release_job(job)
        for job in batch:
            problems = remaining(partial(lack_of_outcome, api, job))
            assert not problems, str(problems)
            started_count += api.get_job(job).json()["state"] != "pending"
            api.cancel_job(job)
    lab.fofoca.ok("node", "uncordon", UPGRADED)
    assert started_count >= 50


def lack_of_outcome(api: Agents, job_id: int) -> list[object]:
    """Return the job's document while it waits for nothing but the cordoned node, which the others can replace."""
    job = api.get_job(job_id).json()
    reasons = api.explain_job(job_id).json()["reasons"]
    if job["state"] != "pending" or any(reason["kind"] != "not-accepting" for reason in reasons):
        return []
    if "components need" in job["tasks"][0]["reason"]:  # This reason has no structured form.
        return []
    return [job, reasons]
