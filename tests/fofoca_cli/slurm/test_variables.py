"""A script gets the same environment variables as under Slurm, because libraries depend on which are set and unset.

For example, PyTorch Lightning treats a script with SLURM_NTASKS as one of that many processes, and uses one GPU in
each.
"""

import json
from pathlib import Path

import msgspec
import pytest

from fofoca_cli.slurm.options.request import Submission, job_body
from fofoca_cli.slurm.options.sbatch_options import SBATCH
from node.base.notation.host_lists import expand_hosts
from node.containers.allocations.slurm_variables import slurm_variables
from scheduler.model.allocated import has_all_gpus
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId
from tests.fofoca_cli.slurm.submissions import submitted

REFERENCE = json.loads(Path(__file__).with_name("variables_22_05.json").read_text())["jobs"]
OF_DEVICES = {"GPUS_ON_NODE"}
"""For exclusive jobs, these variables are set when the devices are granted
(node/containers/allocations/resources/device_grants.py).
"""
OF_LOGIN = {"EXPORT_ENV"}
"""In Slurm, the steps of a job without its user's environment also have none. In Fofoca they inherit the job's."""
SHARES = {"-N2 -n4", "-n3 -N2"}
"""Options for which Slurm may give each node a different share of the job's cores."""


def test_exclusive_requests_all_gpus_and_mem_0_does_not() -> None:
    option_sets = ("--exclusive", "--exclusive --mem=0 --gres=gpu:1", "--mem=0", "--gres=gpu:1")
    assert [has_all_gpus(submitted(options)) for options in option_sets] == [True, True, False, False]


def variables_for(options: str, nodes: list[str], index: int) -> dict[str, str]:
    spec = submitted(options)
    gang = tuple(nodes) if len(nodes) > 1 else ()
    allocation = Allocation(AllocationId(1001, index, 1), "n1", "ana", spec, gang)
    return slurm_variables(allocation, nodes[0], "hpc", 8) | {
        name: value for name, value in spec.env if name.startswith("SLURM_")
    }


@pytest.mark.parametrize("options", REFERENCE)
def test_variables_match_slurm(options: str) -> None:
    expected = {**REFERENCE[options]}
    if expected.get("MEM_PER_CPU") == "100":
        expected["MEM_PER_CPU"] = "512"  # this cluster's default
    variables = variables_for(options, expand_hosts(expected["JOB_NODELIST"]), int(expected.get("ARRAY_TASK_ID", 0)))
    actual = {name.removeprefix("SLURM_"): value for name, value in variables.items() if name.startswith("SLURM_")}
    shares = {"JOB_CPUS_PER_NODE", "TASKS_PER_NODE", "CPUS_ON_NODE"} if options in SHARES else set()
    later = OF_DEVICES if "--exclusive" in options else set()
    names = {*expected, *(name for name in actual if name in KNOWN)} - later - OF_LOGIN - shares
    assert {name: actual.get(name) for name in sorted(names)} == {name: expected.get(name) for name in sorted(names)}


KNOWN = {name for variables in REFERENCE.values() for name in variables}
"""Variables that none of the reference jobs has are not compared."""


def test_submit_dir_is_set_and_chdir_is_relative_to_it() -> None:
    submission = Submission(text="#!/bin/sh\n", name="job", directory="/home/ana")
    body = job_body(SBATCH.parse(["--chdir=../data"]).values, submission)
    assert (body["env"]["SLURM_SUBMIT_DIR"], body["script"]["directory"]) == ("/home/ana", "/home/data")


def test_script_without_submitters_variables_gets_login_environment_as_base() -> None:
    submitter_env = {"PATH": "/mine", "GIVEN": "1"}
    login = {"PATH": "/login", "MODULEPATH": "/sw"}
    submission = Submission(
        text="#!/bin/sh\n", name="job", directory="/", environment=submitter_env, login=lambda: login
    )

    def env(*options: str) -> dict[str, str]:
        variables = job_body(SBATCH.parse(options).values, submission)["env"]
        return {name: value for name, value in variables.items() if not name.startswith("SLURM_")}

    assert env() == submitter_env
    assert env("--export=NONE") == login
    assert env("--export=GIVEN,A=2") == {**login, "GIVEN": "1", "A": "2"}
    assert env("--get-user-env") == {**login, **submitter_env}


def test_zero_nodes_means_one_node() -> None:
    assert variables_for("-N0", ["n1"], 0) == variables_for("-N1", ["n1"], 0)


@pytest.mark.parametrize(("options", "cores", "expected"), [("-c2", 1, "1"), ("-N1 -n2 -c4", 4, "2"), ("-c2", 2, "2")])
def test_cpus_per_task_follows_reduced_cpu_request(options: str, cores: int, expected: str) -> None:
    spec = msgspec.structs.replace(submitted(options), request=Resources(cores * 1000, 1 << 30))
    allocation = Allocation(AllocationId(1001, 0, 1), "n1", "ana", spec, ())
    assert slurm_variables(allocation, "n1", "hpc", 8).get("SLURM_CPUS_PER_TASK") == expected


@pytest.mark.parametrize("options", [*REFERENCE, "-N2 -n3 -c2", "-n4 -c2 --overcommit", "-c2 --ntasks-per-node=3 -N2"])
def test_cpus_per_task_is_unchanged_for_original_request(options: str) -> None:
    allocation = Allocation(AllocationId(1001, 0, 1), "n1", "ana", spec := submitted(options), ())
    if spec.gang is not None:
        nodes = tuple(f"n{index + 1}" for index in range(spec.gang.nodes))
        allocation = Allocation(allocation.id, "n1", "ana", spec, nodes)
    requested = SBATCH.parse(options.split()).values.get("cpus-per-task")
    assert slurm_variables(allocation, "n1", "hpc", 8).get("SLURM_CPUS_PER_TASK") == requested
