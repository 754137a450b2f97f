"""Walk the option tables of sbatch, srun and salloc, and check that every option has its declared effect."""

import inspect
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from fofoca_cli.slurm.commands import (
    allocation,
    components,
    own_cluster,
    salloc,
    sbatch,
    squeue,
    srun,
    step,
    step_control,
)
from fofoca_cli.slurm.options.host_files import expand_host_files
from fofoca_cli.slurm.options.option_parser import (
    HELP,
    HelpRequested,
    Option,
    OptionError,
    OptionSupport,
    OptionTable,
    ValueMode,
    check_support,
)
from fofoca_cli.slurm.options.option_warnings import ignored_options, node_warnings
from fofoca_cli.slurm.options.request import Submission, job_body
from fofoca_cli.slurm.options.sbatch_options import SALLOC, SBATCH, SRUN
from fofoca_cli.slurm.options.step_gpus import NodeGpus, gpu_options, step_gpus, with_visible_gpus
from fofoca_cli.slurm.options.steps import (
    STEP_OPTIONS,
    SlurmAllocation,
    encode_launch_spec,
    ignored_option_warnings,
    step_request,
)
from fofoca_cli.slurm.options.ulimits import encode_limits
from node.base.errors import InvalidValue

TABLES = {"sbatch": SBATCH, "srun": SRUN, "salloc": SALLOC}
IN_JOBS = {
    "oom-kill-step": "1",
    "account": "phys", "array": "0-3", "begin": "now+1hour", "chdir": "/tmp", "comment": "x", "constraint": "ssd",
    "cpus-per-gpu": "--gpus=1 4", "cpus-per-task": "3", "dependency": "afterok:1001", "error": "e", "exclude": "n2",
    "exclusive": "", "export": "A=1", "get-user-env": "", "gpus": "2", "gpus-per-node": "2", "gpus-per-socket": "2",
    "gpus-per-task": "2",
    "sandbox": "",
    "gres": "nvme:1", "hold": "", "image": "busybox", "input": "i", "job-name": "fit", "kill-on-invalid-dep": "yes",
    "licenses": "matlab:2", "mail-type": "END", "mail-user": "--mail-type=END ana@example.org", "mem": "1G",
    "mem-per-cpu": "2G", "mem-per-gpu": "--gpus=1 2G", "mincpus": "7", "network": "host", "nice": "5",
    "nodefile": "FILE", "nodelist": "n1", "nodes": "3", "ntasks": "3", "ntasks-per-gpu": "--gpus=1 3",
    "ntasks-per-node": "3", "open-mode": "append", "output": "o", "overcommit": "--ntasks=4", "partition": "long",
    "priority": "5", "qos": "short", "requeue": "--no-requeue", "reservation": "r", "signal": "USR1@60", "time": "5",
    "tmp": "2G", "tres-per-task": "cpu=2", "distribution": "cyclic", "gpu-bind": "single:1", "hint": "nomultithread",
    "threads-per-core": "1", "switches": "--nodes=2 1", "propagate": "STACK",
    "spread-job": "--ntasks=4", "use-min-nodes": "--nodes=1-2",

    "deadline": "2040-01-01", "time-min": "--deadline=2040-01-01 5",
}  # fmt: skip
"""For each option, a value that changes the job. Any words before the value are also passed in the baseline."""
IN_STEPS = {
    "chdir": "/tmp", "cpus-per-task": "3", "distribution": "cyclic", "error": "e", "exclude": "n1",
    "gpu-bind": "--gpus=6 single:1", "gpus": "1", "gpus-per-node": "1", "gpus-per-socket": "1", "gpus-per-task": "1",
    "gres": "gpu:1", "input": "i", "kill-on-bad-exit": "", "label": "", "nodelist": "n2", "nodes": "1", "ntasks": "2",
    "ntasks-per-node": "4", "open-mode": "append", "output": "o", "quiet": "", "relative": "1", "time": "5",
    "tres-per-task": "gres/gpu:1", "wait": "5", "cpu-bind": "cores", "exact": "", "exclusive": "",
    "hint": "nomultithread", "threads-per-core": "1",
}  # fmt: skip
OF_PROGRAMS: dict[str, tuple[ModuleType, ...]] = {
    "sbatch": (sbatch, own_cluster), "srun": (srun, step, step_control, allocation, components),
    "salloc": (salloc, allocation, own_cluster),
}  # fmt: skip
"""The modules in which each command handles options itself. Such an option's name appears in their source."""


def used(table: OptionTable) -> Iterator[Option]:
    return (
        option for option in table.options.values() if option.meaning is OptionSupport.USED and option.name not in HELP
    )


def words(option: Option, example: str) -> tuple[list[str], list[str]]:
    """Return the arguments for the option with its value, and the accompanying arguments."""
    *beside, value = example.split(" ") if option.value is not ValueMode.NONE else [*example.split(), ""]
    return [f"--{option.name}{'=' if value else ''}{value}"], beside


def body(table: OptionTable, arguments: Sequence[str]) -> dict[str, Any]:
    submission = Submission(text="#!/bin/sh\n", name="job.sh", directory="/home/ana", environment={"HOME": "/home/ana"})
    submission = submission._replace(limits={"STACK": 8 << 20})
    options = expand_host_files(table.parse(arguments).values)
    return job_body(options, submission)


def step_of(arguments: Sequence[str]) -> object:
    """Return everything that is sent to a step's nodes."""
    job_env = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-3]", "SLURM_NTASKS": "5", "SLURM_GPUS_ON_NODE": "4"}
    job = SlurmAllocation.read(job_env)
    parsed = SRUN.parse([*arguments, "true"])
    request = step_request(parsed, job)
    gpus = step_gpus(parsed.values, "7", request.tasks_per_node, [4] * request.node_count)
    commands = with_visible_gpus(["true"], parsed.values, gpus, [0] * len(gpus))
    return (
        request,
        gpus,
        commands,
        [encode_launch_spec(parsed, request, 0, index, {}, "/") for index in range(request.node_count)],
    )


@pytest.mark.parametrize("command", TABLES)
def test_every_used_option_changes_job_or_step_or_is_handled_by_command(command: str, tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("n1\n")
    table = TABLES[command]
    sources = "".join(map(inspect.getsource, OF_PROGRAMS[command]))
    for option in used(table):
        has_effect = False
        if option.name in IN_JOBS:
            more, beside = words(option, IN_JOBS[option.name].replace("FILE", str(tmp_path / "hosts")))
            has_effect |= body(table, [*beside, *more]) != body(table, beside)
        if command == "srun" and option.name in IN_STEPS:
            more, beside = words(option, IN_STEPS[option.name])
            assert step_of([*beside, *more]) != step_of(beside), f"srun --{option.name} changes nothing in a step"
            has_effect = True
        has_effect |= f'"{option.name}"' in sources or bool(option.same_as)
        assert has_effect, f"{command} takes --{option.name} and does nothing with it"


def test_ignored_option_is_reported_and_result_changing_option_is_rejected() -> None:
    for command, table in TABLES.items():
        for option in table.options.values():
            value = {ValueMode.REQUIRED: "=1", ValueMode.OPTIONAL: "", ValueMode.NONE: ""}[option.value]
            if option.meaning in (OptionSupport.USED, OptionSupport.INHERENT) or option.same_as:
                continue
            parsed = table.parse([f"--{option.name}{value}"])
            if option.meaning is OptionSupport.REFUSED:
                with pytest.raises(OptionError, match=f"--{option.name} is not supported: ."):
                    check_support(parsed, table)
            else:
                assert check_support(parsed, table) == [f"--{option.name} is ignored: {option.why}"], command


@pytest.mark.parametrize("command", TABLES)
def test_every_ignored_option_prints_a_warning_without_verbose(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    table = TABLES[command]
    for option in table.options.values():
        if option.meaning is OptionSupport.IGNORED:
            parsed = table.parse([f"--{option.name}{'=1' * (option.value is ValueMode.REQUIRED)}"])
            allocation.allocation_request(command, [parsed], table, "job")
            assert capsys.readouterr().err == f"{command}: --{option.name} is ignored: {option.why}\n"


@pytest.mark.parametrize(
    "option",
    [
        "--network=instances=2", "--hint=memory_bound", "--distribution=block:cyclic",
        "--exclusive=user", "--mail-type=TIME_LIMIT_80",
    ],
)  # fmt: skip
def test_value_without_effect_is_reported(option: str) -> None:
    (warning,) = ignored_options(SBATCH.parse([option]).values, SBATCH)
    assert warning.startswith(f"{option} is ignored")


def test_options_that_the_nodes_are_not_configured_for_are_reported() -> None:
    options = {"hint": "nomultithread", "switches": "1"}
    assert list(dict(node_warnings(options, [{"labels": {"node": "n1"}}]))) == ["hint", "switches"]
    assert not list(node_warnings(options, [{"labels": {"switch": "s1", "cpu-binding": "dedicated"}}]))


def test_job_inherits_changed_ulimits_and_those_named_by_propagate() -> None:
    limits = {"STACK": -1, "NOFILE": 1024, "NPROC": 100}
    assert encode_limits(limits, None) == "3:-1"
    assert encode_limits(limits, "nproc,NOFILE") == "7:1024,6:100"
    assert encode_limits(limits, "NONE") == ""
    with pytest.raises(InvalidValue, match="propagate"):
        encode_limits(limits, "HEAP")


def test_empty_array_and_output_none_follow_slurm() -> None:
    assert "array" not in body(SBATCH, ["--array="])
    assert body(SBATCH, ["-o", "NONE"])["script"]["stdout"] == "/dev/null"


def test_step_reports_options_that_apply_only_to_new_job() -> None:
    used_names = {option.name for option in used(SRUN)}
    assert set(IN_STEPS) <= STEP_OPTIONS <= used_names
    parsed = SRUN.parse(["--begin=now", "--mem-bind=local", "-n2", "--partition=x", "true"])
    assert [line.split(":")[0] for line in ignored_option_warnings(parsed, SRUN)] == [
        "--mem-bind is ignored", "--begin is ignored", "--partition is ignored",
    ]  # fmt: skip
    with pytest.raises(OptionError, match="--image is not supported"):
        ignored_option_warnings(SRUN.parse(["--image=busybox", "true"]), SRUN)


def test_last_of_two_opposite_options_wins() -> None:
    assert body(SBATCH, ["--no-requeue"])["on_lost"] == "fail"
    assert "on_lost" not in body(SBATCH, ["--no-requeue", "--requeue"])
    assert SBATCH.parse(["--tasks-per-node=3", "--cluster=x"]).values == {"ntasks-per-node": "3", "clusters": "x"}


@pytest.mark.parametrize("table", [*TABLES.values(), squeue.OPTIONS])
def test_help_is_accepted_anywhere_before_command(table: OptionTable) -> None:
    with pytest.raises(HelpRequested):
        table.parse(["--verbose", "--help"])


def test_submission_describes_its_request_in_fields() -> None:
    options = ["--ntasks-per-node=4", "--gpus-per-task=a100:1", "--mem-per-cpu=2G", "--export=NIL"]
    submission = body(SBATCH, options)
    assert submission["sizing"] == {"memory_per": "core", "has_task_count": True, "tasks_per_node": 4,
                                    "has_task_gpus": True}  # fmt: skip
    assert submission["env"] == {
        "SLURM_GPUS_PER_TASK": "a100:1", "SLURM_SUBMIT_DIR": "/home/ana", "SLURM_GET_USER_ENV": "1",
        "SLURM_FOFOCA_COMPATIBLE": "1",
    }  # fmt: skip


# --- GPUs of steps


def visible_gpus(
    options: str, tasks: int = 1, mask: int = 0, variable: str = "CUDA_VISIBLE_DEVICES", **job: str
) -> list[list[int]]:
    """Return the indices of the GPUs that each task sees, out of its node's four."""
    import subprocess

    variables = {"SLURM_JOB_ID": "7", "SLURM_GPUS_ON_NODE": "4", **job}
    values = gpu_options(SRUN.parse(options.split()).values, variables)
    gpus = step_gpus(values, "7", [tasks], [4])
    command = with_visible_gpus(["/bin/sh", "-c", f"echo ${variable}"], values, gpus, [mask])
    base_env = {"PATH": "/usr/bin:/bin", "CUDA_VISIBLE_DEVICES": "0,1,2,3", "SLURM_STEP_GPUS": "4,5,6,7"}
    results = [
        subprocess.run(command, env=base_env | {"SLURM_LOCALID": str(task)}, capture_output=True, text=True, check=True)
        for task in range(tasks)
    ]
    return [[int(index) for index in result.stdout.strip().split(",") if index] for result in results]


def test_tasks_see_gpus_assigned_by_their_step() -> None:
    everything = [0, 1, 2, 3]
    assert visible_gpus("", 2) == [everything] * 2
    assert visible_gpus("--gpus-per-task=1", 3, mask=0b1110) == [[1], [2], [3]]
    assert visible_gpus("", 4, SLURM_GPUS_PER_TASK="1") == [[0], [1], [2], [3]]
    assert visible_gpus("--gpus=2", 2, mask=0b1100) == [[2, 3]] * 2
    assert visible_gpus("--gpus=2", 1, SLURM_GPUS_PER_TASK="1") == [[0, 1]]
    assert visible_gpus("--gpus-per-task=1", 2, SLURM_GPU_BIND="map_gpu:1,0") == [[1], [0]]
    assert visible_gpus("", SLURM_GPUS_PER_TASK="1", FOFOCA_MPI_LAUNCHER="1") == [everything]
    assert visible_gpus("--gres=shard:1", 2) == [everything] * 2
    assert visible_gpus("--gres=none") == visible_gpus("--gpus=0") == [[]]
    assert visible_gpus("--gpu-bind=single:2", 4) == [[0], [0], [1], [1]]
    assert visible_gpus("--gpu-bind=map_gpu:3,0", 2) == [[3], [0]]
    assert visible_gpus("--gpu-bind=mask_gpu:0x3,C", 3) == [[0, 1], [2, 3], [0, 1]]
    assert visible_gpus("--gpus-per-task=1", 2, mask=0b1010, variable="SLURM_STEP_GPUS") == [[5, 7]] * 2
    assert visible_gpus("--gres=none", variable="SLURM_STEP_GPUS") == [[]]
    assert visible_gpus("--gpus-per-task=2 --gpu-bind=none", 2, mask=15) == [everything] * 2


def test_more_gpus_than_job_has_are_rejected() -> None:
    with pytest.raises(OptionError, match="Unable to create step for job 7: Invalid generic resource"):
        step_gpus({"gpus": "5"}, "7", [1], [4])
    with pytest.raises(InvalidValue, match="gpu-bind"):
        with_visible_gpus(["true"], {"gpu-bind": "sideways:3"}, [NodeGpus(1, None, 4)], [0])
