"""Test how a step's tasks are distributed over nodes, and compile and run the launcher that starts them inside jobs."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from fofoca_cli.slurm.commands.mpi import LAUNCHER_VARIABLE
from fofoca_cli.slurm.commands.output_files import truncate_output_files
from fofoca_cli.slurm.options.option_parser import OptionError
from fofoca_cli.slurm.options.programs import command, with_prolog_and_epilog
from fofoca_cli.slurm.options.sbatch_options import SRUN
from fofoca_cli.slurm.options.steps import SlurmAllocation, encode_launch_spec, step_request, step_variables
from node.base.errors import InvalidValue, NodeError
from node.base.notation.host_lists import expand_hosts
from node.containers.runtime import steps
from tests.fofoca_cli.slurm.launcher import Job
from tests.waiting import eventually

ALLOCATION = SlurmAllocation.read(
    {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-3]", "SLURM_NTASKS": "5", "SLURM_OVERCOMMIT": "1"}
)


@pytest.mark.parametrize(
    ("options", "ranks"),
    [
        ("", [[0, 1], [2, 3], [4]]),
        ("-n1", [[0]]),
        ("-n4 -N2", [[0, 1], [2, 3]]),
        ("-n4 -N2 -m cyclic", [[0, 2], [1, 3]]),
        ("-N3 --ntasks-per-node=2", [[0, 1], [2, 3], [4, 5]]),
        ("--ntasks-per-node=1 --nodes=2 --nodelist=n2,n3 --ntasks=2", [[0], [1]]),
        ("-n9 -N2", [[0, 1, 2, 3, 4], [5, 6, 7, 8]]),
    ],
)
def test_tasks_are_distributed_over_nodes(options: str, ranks: list[list[int]]) -> None:
    assert step_request(SRUN.parse(options.split()), ALLOCATION).ranks == ranks


def test_step_with_only_cpus_per_task_runs_as_many_tasks_as_fit() -> None:
    job_env = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-2]", "SLURM_JOB_CPUS_PER_NODE": "128(x2)"}
    assert step_request(SRUN.parse(["-c14"]), SlurmAllocation.read(job_env)).tasks_per_node == [9, 9]
    assert step_request(SRUN.parse(["-c14"]), SlurmAllocation.read({**job_env, "SLURM_NTASKS": "2"})).tasks == 2


def test_invalid_time_is_rejected_before_step_is_created() -> None:
    with pytest.raises(InvalidValue, match="race-collective"):
        step_request(SRUN.parse(["-trace-collective"]), ALLOCATION)


def test_named_nodes_must_belong_to_job() -> None:
    assert step_request(SRUN.parse(["-w", "n[2-3]"]), ALLOCATION).nodes == (1, 2)
    assert step_request(SRUN.parse(["-n2", "-x", "n2"]), ALLOCATION).nodes == (0, 2)
    for invalid in (["-w", "n4"], ["-N4"]):
        with pytest.raises(OptionError, match="Unable to create step for job 7"):
            step_request(SRUN.parse(invalid), ALLOCATION)


def test_nested_step_can_use_only_nodes_of_launching_step() -> None:
    job_env = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[2-3]", "FOFOCA_NODES": "n1,n2,n3"}
    launched = SlurmAllocation.read(job_env)
    assert step_request(SRUN.parse(["-N2"]), launched).nodes == (1, 2)
    assert step_request(SRUN.parse(["-w", "n3"]), launched).nodes == (2,)
    for invalid in (["-w", "n1"], ["-N3"]):
        with pytest.raises(OptionError, match="Unable to create step for job 7"):
            step_request(SRUN.parse(invalid), launched)


def test_multi_prog_runs_separate_program_per_task(tmp_path: Path) -> None:
    text = """
        # two of one kind, \\
          and what is left
        3,1 echo 'a  b' %t-%o $HOME
        * echo other %t
    """.replace("\\\\\n", "\\\n")
    words = command(text, ["more"])

    def output_of(rank: int) -> str:
        return subprocess.run(words, env={"SLURM_PROCID": str(rank)}, capture_output=True, text=True, check=True).stdout

    assert [output_of(rank) for rank in range(4)] == [
        "other 0 more\n",
        "a  b 1-0 $HOME more\n",
        "other 2 more\n",
        "a  b 3-1 $HOME more\n",
    ]
    for invalid in ("", "0", "x echo", "0 echo 'a"):
        with pytest.raises((OptionError, InvalidValue)):
            command(invalid)


# --- The launcher


def test_long_job_name_is_complete_in_output_file_names(job: Job) -> None:
    name = job.environment["SLURM_JOB_NAME"] = "n" * 100
    job("-n2", "-o", "%t-%x.out", "printenv", "SLURM_PROCID")
    assert {path.name: path.read_text() for path in job.directory.iterdir()} == {
        f"0-{name}.out": "0\n",
        f"1-{name}.out": "1\n",
    }
    job.environment["SLURM_JOB_NAME"] = "n" * 5000
    assert job("-o", "%x%x", "true")[0] == 1


def test_each_task_gets_its_rank_and_step_exits_with_highest_code(job: Job) -> None:
    code, out, err = job("-On3", "sh", "-c", "echo $SLURM_PROCID/$SLURM_NTASKS $SLURM_STEP_ID; exit $SLURM_PROCID")
    assert (code, out) == (2, ["0/3 0", "1/3 0", "2/3 0"])
    assert sorted(err.splitlines()) == [f"srun: error: n1: task {r}: Exited with exit code {r}" for r in (1, 2)]
    assert job("-Q", "sh", "-c", "kill -9 $$") == (137, [], "")
    assert job("nothing-like-this")[0] == 2


def test_identical_task_failures_are_reported_in_one_line_while_others_run(job: Job) -> None:
    wait = "until [ -e go ]; do sleep 0.01; done"
    step = job.start("-On4", "sh", "-c", f"[ $SLURM_PROCID = 2 ] && {wait} && exit 3; exit 3")
    assert step.stderr is not None
    reported: list[int] = []
    while len(reported) < 3:
        ranks = re.fullmatch(r"srun: error: n1: tasks? (\S+): Exited with exit code 3\n", step.stderr.readline())
        reported += map(int, expand_hosts(f"[{ranks[1]}]"))
    (job.directory / "go").touch()
    assert (sorted(reported), step.communicate(timeout=10)[1]) == (
        [0, 1, 3],
        "srun: error: n1: task 2: Exited with exit code 3\n",
    )
    assert len(job("-On16", "nothing-like-this")[2].split("Exited")) < 16


def test_mpi_launcher_daemons_do_not_count_as_step(job: Job) -> None:
    step = f"{job.program} printenv SLURM_STEP_ID"
    script = f"{step}; {job.program} --rank -- {step} {LAUNCHER_VARIABLE}"
    assert job("env", f"{LAUNCHER_VARIABLE}=1", "sh", "-c", script)[1] == ["0", "1"]


def test_output_is_labelled_or_written_to_file_patterns(job: Job) -> None:
    assert job("-l", "-n2", "echo", "x")[1] == ["0: x", "1: x"]
    job("-n2", "-o", "%x-%j-%s-%2t.%%", "sh", "-c", "echo $SLURM_PROCID; echo e >&2")
    assert {path.name: path.read_text() for path in job.directory.iterdir()} == {
        "-7-1-00.%": "0\ne\n",
        "-7-1-01.%": "1\ne\n",
    }
    assert job("-n2", "-o", "none", "-e", "all", "sh", "-c", "echo o; echo e >&2")[1:] == ([], "e\ne\n")


def test_stdin_reaches_all_tasks_or_named_task(job: Job) -> None:
    assert job("-n2", "cat", text="a\n")[1] == ["a", "a"]
    assert job("-n2", "-l", "-i", "1", "cat", text="a\n")[1] == ["1: a"]
    assert job("sh", "-s", text="echo from $SLURM_JOB_ID\n")[1] == ["from 7"]


def test_signals_are_forwarded(job: Job) -> None:
    step = job.start("-n2", "sh", "-c", "trap 'echo told; exit 5' USR1; echo ready; while :; do sleep 0.02; done")
    assert step.stdout is not None
    assert [step.stdout.readline() for _ in "ab"] == ["ready\n", "ready\n"]
    step.send_signal(signal.SIGUSR1)
    assert (step.communicate(timeout=10)[0], step.returncode) == ("told\ntold\n", 5)


def test_kill_on_bad_exit_stops_other_tasks(job: Job) -> None:
    assert job("-K", "-n2", "sh", "-c", "[ $SLURM_PROCID = 0 ] && exit 1; exec sleep 600")[0] == 143


def test_steps_wait_for_cores_and_killed_step_releases_them(job: Job) -> None:
    first = job.start("-n2", "sleep", "600")
    eventually("the first step runs", lambda: len(steps.read(job.list)) == 1)
    second = job.start("echo", "now")
    eventually("the second step waits", lambda: "nanosleep" in Path(f"/proc/{second.pid}/wchan").read_text())
    assert second.poll() is None
    assert job("--overlap", "echo", "beside")[1] == ["beside"]
    first.kill()
    assert second.communicate(timeout=10)[0] == "now\n"
    assert [(step.id, step.name, step.tasks, step.code) for step in steps.read(job.list)] == [
        (0, "sleep", 2, 137),
        (1, "echo", 1, 0),
        (2, "echo", 1, 0),
    ]


def test_steps_get_exclusive_gpus(job: Job) -> None:
    job.environment["SLURM_GPUS_ON_NODE"] = "3"

    def claim(overlaps: int, count: int) -> subprocess.Popen[str]:
        return job.start("--claim", str(overlaps), "1", "1", "0", str(count), "x")

    def mask(started: subprocess.Popen[str]) -> int:
        assert started.stdout is not None
        return int(started.stdout.readline().split()[1])

    first = claim(0, 2)
    taken = mask(first)
    second = claim(0, 1)
    assert (taken.bit_count(), taken | mask(second)) == (2, 7)
    third = claim(0, 2)
    assert claim(1, 3).communicate("0\n", timeout=10)[0] == "2 0 0\n"
    assert third.poll() is None
    first.communicate("0\n", timeout=10)
    assert third.communicate("0\n", timeout=10)[0] == f"3 {taken} 0\n"
    second.communicate("0\n", timeout=10)


def test_step_inherits_cpus_per_task_from_job_unless_overridden(job: Job) -> None:
    job.environment["SLURM_CPUS_PER_TASK"] = "2"
    assert job("sh", "-c", "echo $SLURM_CPUS_PER_TASK")[1] == ["2"]
    assert job("-c1", "sh", "-c", "echo $SLURM_CPUS_PER_TASK")[1] == ["1"]


def test_task_prolog_sets_variables_and_epilog_runs_after_exit(tmp_path: Path) -> None:
    for name, text in (("a b", "echo export X=1 2; echo unset HOME; echo print told"), ("after", "echo after $X")):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    words = with_prolog_and_epilog(
        ["sh", "-c", "echo $X$HOME; kill -TERM $$"], str(tmp_path / "a b"), str(tmp_path / "after")
    )
    ran = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stdout.splitlines()) == (143, ["told", "1 2", "after 1 2"])


@pytest.mark.parametrize("prolog", ["false", "/nonexistent"])
def test_task_does_not_start_after_a_failed_prolog(prolog: str) -> None:
    ran = subprocess.run(with_prolog_and_epilog(["echo", "ran"], prolog, ""), capture_output=True, check=False)
    assert (ran.returncode, ran.stdout) == (1, b"")


def test_remote_tasks_number_gpus_as_their_node_does(job: Job) -> None:
    job.environment["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"
    parsed = SRUN.parse(["-n1", "printenv", "CUDA_DEVICE_ORDER"])
    instructions = encode_launch_spec(parsed, step_request(parsed, ALLOCATION), 3, 0, {}, "/").decode()
    assert job("--part", text=instructions)[1] == ["PCI_BUS_ID"]


def test_remote_srun_reads_its_launch_spec_and_then_passes_on_stdin(job: Job) -> None:
    parsed = SRUN.parse(
        ["-l", "-n4", "-N2", "sh", "-c", "echo $SLURM_PROCID $SLURM_NODEID $A $PWD $SLURMD_NODENAME; cat"]
    )
    request = step_request(parsed, ALLOCATION)
    environment = {
        "A": "ö b",
        "SLURMD_NODENAME": "n9",
        **step_variables(parsed, request, 3, ["n1", "n2"], "job"),
    }
    instructions = encode_launch_spec(parsed, request, 3, 1, environment, "/").decode()
    assert job("--part", text=f"{instructions}text\n")[1] == [
        "2: 2 1 ö b / n1",
        "2: text",
        "3: 3 1 ö b / n1",
        "3: text",
    ]


def test_rerun_keeps_the_earlier_output_of_a_step_on_several_nodes(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("target")
    (tmp_path / "target").write_text("linked")
    variables = {"FOFOCA_KEPT_OUTPUT_SUFFIX": ".before-8"}
    for text in ("earlier run", "earlier step"):
        (tmp_path / "out").write_text(text)
        parsed = SRUN.parse(["-N2", "-o", "out", "-e", "link", "true"])
        truncate_output_files(parsed, step_request(parsed, ALLOCATION), 0, ["n1", "n2"], variables, str(tmp_path))
    files = {path.name: path.read_text() for path in tmp_path.iterdir()}
    files.pop("out.before-8.2", None)  # A file system without extended attributes also keeps the earlier step.
    assert files == {"out": "", "out.before-8": "earlier run", "link": "linked", "target": "linked"}


def test_output_files_shared_by_nodes_are_truncated_once(tmp_path: Path) -> None:
    for name in ("all-7", "0-n1", "1-n1", "2-n2", "3-n2"):
        (tmp_path / name).write_text("old")
    parsed = SRUN.parse(["-n4", "-N2", "-o", "all-%j", "-e", "%t-%N", "true"])
    truncate_output_files(
        parsed, step_request(parsed, ALLOCATION), 0, ["n1", "n2"], {"SLURM_JOB_ID": "7"}, str(tmp_path)
    )
    assert {path.read_text() for path in tmp_path.iterdir()} == {""}
    assert len(list(tmp_path.iterdir())) == 5
    assert parsed.get("open-mode") == "append"
    with pytest.raises(NodeError, match="Could not open"):
        truncate_output_files(
            SRUN.parse(["-o", "no/x"]), step_request(parsed, ALLOCATION), 0, ["n1", "n2"], {}, str(tmp_path)
        )


def test_allocation_ends_when_its_controlling_process_exits(job: Job) -> None:
    for words, code in (("3\n", 3), ("", 1)):
        job.list.write_bytes(b"")
        holder = job.start("--hold")
        controller = job.start("--keep")
        eventually("the holder notices the controller", lambda: has_lock_waiter(job.list))
        assert holder.poll() is None
        controller.communicate(words, timeout=10)
        assert holder.wait(10) == code


def test_allocation_ends_if_its_client_disconnects_before_it_is_noticed(job: Job) -> None:
    job.start("--keep").communicate("", timeout=60)
    assert job.start("--hold").wait(60) == 1


def has_lock_waiter(path: Path) -> bool:
    """Return whether a process is blocked on a lock of the file."""
    inode = f":{path.stat().st_ino} "
    return any("->" in line and inode in line for line in Path("/proc/locks").read_text().splitlines())


def test_corrupted_step_list_is_read_within_bounds(tmp_path: Path) -> None:
    for content in (b"", b"x", b"\xff" * 5000, os.urandom(steps.BYTES_MAX + 99)):
        (tmp_path / "steps").write_bytes(content)
        assert len(steps.read(tmp_path / "steps")) <= steps.STEPS_MAX
    (tmp_path / "link").symlink_to("/etc/passwd")
    assert steps.read(tmp_path / "link") == steps.read(tmp_path / "nothing") == ()


def test_step_runs_once_per_node_when_job_sets_no_task_count() -> None:
    plain = SlurmAllocation.read({"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-3]"})
    requests = [step_request(SRUN.parse([*words.split(), "true"]), plain) for words in ("", "-N1", "-N2", "-On5")]
    assert [(request.tasks, request.node_count) for request in requests] == [(3, 3), (1, 1), (2, 2), (5, 3)]


# --- Binding tasks to cores

CPUS = sorted(os.sched_getaffinity(0))
PRINT_CPUS = ("sh", "-c", "grep Cpus_allowed_list /proc/self/status | cut -f2")
needs_two_cpus = pytest.mark.skipif(len(CPUS) < 2, reason="needs two CPUs")


@pytest.fixture
def dedicated(job: Job) -> Job:
    job.environment["FOFOCA_DEDICATED_CORES"] = "1"
    return job


@needs_two_cpus
def test_step_with_exact_cpus_is_bound_and_other_step_is_not(dedicated: Job) -> None:
    assert dedicated("-c1", "nproc")[1] == ["1"]
    assert dedicated("nproc")[1] == dedicated("-c1", "--cpu-bind=none", "nproc")[1] == [str(len(CPUS))]
    assert len(set(dedicated("-n2", "--cpu-bind=threads", *PRINT_CPUS)[1])) == 2


@needs_two_cpus
def test_concurrent_steps_get_different_cpus(dedicated: Job) -> None:
    running = [dedicated.start("-c1", "sh", "-c", f"{PRINT_CPUS[2]}; cat") for _ in range(2)]
    assert len({process.stdout.readline() for process in running}) == 2
    for process in running:
        process.communicate(timeout=30)


@needs_two_cpus
def test_listed_cpus_are_assigned_in_rank_order(dedicated: Job) -> None:
    first, second = CPUS[:2]
    for option in (f"verbose,map_cpu:{second},{first}", f"mask_cpu:{1 << second:#x}*1,{1 << first:#x},v"):
        _, out, err = dedicated("-On3", "-l", f"--cpu-bind={option}", *PRINT_CPUS)
        assert out == [f"0: {second}", f"1: {first}", f"2: {second}"]
        assert err.count("cpu-bind=") == 3


@pytest.mark.parametrize("option", ["tiles", "map_cpu:", "map_cpu:99999", "mask_cpu:0", "map_cpu:x"])
def test_invalid_binding_fails(dedicated: Job, option: str) -> None:
    code, out, err = dedicated(f"--cpu-bind={option}", "echo", "ran")
    assert (code, out) == (1, [])
    assert "srun: error: " in err


@pytest.mark.parametrize("options", ["--network=none", "--ntasks-per-gpu=1", "--ntasks-per-gpu=2 --gpus=1", "-n3"])
def test_step_that_would_differ_from_its_request_is_refused(job: Job, options: str) -> None:
    job.environment |= {"SLURM_NTASKS_PER_GPU": "2", "SLURM_GPUS_ON_NODE": "2"}
    assert job(*options.split(), "echo", "ran")[:2] == (1, [])


def test_step_can_repeat_the_options_of_its_job(job: Job) -> None:
    job.environment |= {"SLURM_NTASKS_PER_GPU": "2", "SLURM_OVERCOMMIT": "1"}
    assert job("-n3", "--ntasks-per-gpu=2", "--clusters=all", "echo", "ran") == (0, ["ran"] * 3, "")


def test_options_without_effect_are_reported(job: Job) -> None:
    assert "--cpu-bind is ignored: the job has no dedicated cores on n1" in job("--cpu-bind=cores", "true")[2]
    assert job("--mem-bind=local", "-p", "long", "true")[2].count(" is ignored: ") == 2
    assert job("--cpu-bind=none", "-u", "true")[2] == job("-Q", "--mem-bind=local", "true")[2] == ""


def test_task_whose_directory_is_missing_fails(job: Job) -> None:
    code, lines, errors = job("--chdir=/nonexistent", "pwd", "-P")
    assert (code, lines) == (1, [])
    assert "--chdir" in errors


def test_bound_task_gets_its_masks_and_a_nested_step_does_not_reuse_them(job: Job) -> None:
    job.environment |= {
        "FOFOCA_DEDICATED_CORES": "1",
        "SLURM_CPU_BIND": "mask_cpu:0x0",
        "SLURM_CPU_BIND_LIST": "0x0",
    }
    assert job("true")[0] == 0
    mask = hex(1 << min(os.sched_getaffinity(0)))
    output = job("-n2", f"--cpu-bind=mask_cpu:{mask}", "printenv", "SLURM_CPU_BIND")[1]
    assert output == [f"quiet,mask_cpu:{mask},{mask}"] * 2


def test_options_of_a_step_are_exported(job: Job) -> None:
    output = job("-J", "fit", "-l", "-O", "sh", "-c", "echo $SLURM_JOB_NAME $SLURM_LABELIO $SLURM_OVERCOMMIT")[1]
    assert output == ["0: fit 1 1"]


@pytest.mark.parametrize(
    ("export", "expected"),
    [("ALL,A=1,B=x=y", "1 x=y ana"), ("ALL,A=1,A=2,USER=ben", "2 ben"), ("ALL,'A=1,2'", "1,2 ana")],
)
def test_export_adds_variables_to_the_environment(job: Job, export: str, expected: str) -> None:
    assert job(f"--export={export}", "sh", "-c", "echo $A $B $USER")[1] == [expected]
