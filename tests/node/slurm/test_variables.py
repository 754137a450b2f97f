"""A script is told of itself what Slurm tells: libraries decide by what is set, and by what is not.

PyTorch Lightning takes a script that has SLURM_NTASKS for one of so many processes, and uses one GPU in each.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from node.api.schema.job_schema import read_submission
from node.base.notation.host_lists import expand_hosts
from node.containers.allocations.slurm_variables import has_all_gpus, slurm_variables
from node.slurm.request import Submission, job_body
from node.slurm.sbatch_options import SBATCH
from scheduler.model.job import JobSpec
from scheduler.model.task import Allocation, AllocationId

HEARD = json.loads(Path(__file__).with_name("variables_22_05.json").read_text())["jobs"]
OF_DEVICES = {"GPUS_ON_NODE"}
"""Of whole nodes it is told by who hands them out (node/containers/allocations/resources/device_grants.py)."""
OF_LOGIN = {"EXPORT_ENV"}
"""There the steps of a job without its user's environment have none either; here they have the job's."""
SHARES = {"-N2 -n4", "-n3 -N2"}
"""There nodes may have different shares of a job's cores."""


def submitted(options: str) -> JobSpec:
    submission = Submission(text="#!/bin/sh\n", name="job", directory="/home/ana")
    spec = read_submission(json.dumps(job_body(SBATCH.parse(options.split()).values, submission)).encode())
    assert isinstance(spec, JobSpec)
    return spec


def test_whole_nodes_come_with_their_gpus_and_all_memory_does_not() -> None:
    asked = ("--exclusive", "--exclusive --mem=0 --gres=gpu:1", "--mem=0", "--gres=gpu:1")
    assert [has_all_gpus(submitted(options)) for options in asked] == [True, True, False, False]


def told(options: str, nodes: list[str], index: int) -> dict[str, str]:
    spec = submitted(options)
    gang = tuple(nodes) if len(nodes) > 1 else ()
    allocation = Allocation(AllocationId(1001, index, 1), "n1", "ana", spec, gang)
    return slurm_variables(allocation, nodes[0], "hpc", 8) | {
        name: value for name, value in spec.env if name.startswith("SLURM_")
    }


@pytest.mark.parametrize("options", HEARD)
def test_the_variables_are_those_of_slurm(options: str) -> None:
    heard = {**HEARD[options]}
    if heard.get("MEM_PER_CPU") == "100":
        heard["MEM_PER_CPU"] = "512"  # the cluster's own default
    variables = told(options, expand_hosts(heard["JOB_NODELIST"]), int(heard.get("ARRAY_TASK_ID", 0)))
    own = {name.removeprefix("SLURM_"): value for name, value in variables.items() if name.startswith("SLURM_")}
    shares = {"JOB_CPUS_PER_NODE", "TASKS_PER_NODE", "CPUS_ON_NODE"} if options in SHARES else set()
    later = OF_DEVICES if "--exclusive" in options else set()
    names = {*heard, *(name for name in own if name in KNOWN)} - later - OF_LOGIN - shares
    assert {name: own.get(name) for name in sorted(names)} == {name: heard.get(name) for name in sorted(names)}


KNOWN = {name for each in HEARD.values() for name in each}
"""What is set for none of these jobs is not compared."""


def test_where_it_was_submitted_is_told_and_where_it_runs_may_be_below() -> None:
    submission = Submission(text="#!/bin/sh\n", name="job", directory="/home/ana")
    body = job_body(SBATCH.parse(["--chdir=../data"]).values, submission)
    assert (body["env"]["SLURM_SUBMIT_DIR"], body["script"]["directory"]) == ("/home/ana", "/home/data")


def test_a_script_without_its_submitters_variables_has_those_of_a_login_below_what_was_chosen() -> None:
    own, login = {"PATH": "/mine", "GIVEN": "1"}, {"PATH": "/login", "MODULEPATH": "/sw"}
    submission = Submission(text="#!/bin/sh\n", name="job", directory="/", environment=own, login=lambda: login)

    def env(*options: str) -> dict[str, str]:
        variables = job_body(SBATCH.parse(options).values, submission)["env"]
        return {name: value for name, value in variables.items() if not name.startswith("SLURM_")}

    assert env() == own
    assert env("--export=NONE") == login
    assert env("--export=GIVEN,A=2") == {**login, "GIVEN": "1", "A": "2"}
    assert env("--get-user-env") == {**login, **own}


def test_who_asks_for_no_nodes_has_one() -> None:
    assert told("-N0", ["n1"], 0) == told("-N1", ["n1"], 0)
