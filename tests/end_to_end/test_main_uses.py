"""One real path through each main use, on one lab. This is the only end-to-end file that `make test` runs.

The tests need only the packages of `make setup`. Where containers cannot run, tasks run as plain processes.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import COMMAND_TIMEOUT_S, CommandLine, eventually
from tests.end_to_end.https_lab import CURL
from tests.end_to_end.slurm.accounts import User, temporary_account

needs_lxc = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))
IMAGE = () if lxc_problems() else ("--image", "busybox")
SMALL = (*IMAGE, "--cpu", "100m", "--memory", "32M")
PYTHON_PROGRAM = """
import fofoca

with fofoca.Executor(cpu=0.25, memory="128M", parallelism=2) as pool:
    print(sum(pool.map(lambda n: n * n, range(100))))
"""


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine) -> CommandLine:
    fofoca.ok("lab", "up", "--nodes", 3)
    return fofoca


def test_job_returns_its_output_and_exit_code(lab: CommandLine) -> None:
    done = lab("run", "--quiet", *SMALL, "--", "sh", "-c", "echo hello; exit 7")
    assert (done.code, done.out) == (7, "hello\n")


@needs_lxc
def test_container_hides_host_files_and_limits_memory(lab: CommandLine) -> None:
    script = f"test -e {__file__} || echo hidden; exec dd if=/dev/zero of=/dev/null bs=64M count=1"
    done = lab("run", "--quiet", *SMALL, "--", "sh", "-c", script)
    assert (done.code, done.out) == (137, "hidden\n")


@needs_lxc
def test_sbatch_runs_a_script_as_its_user(lab: CommandLine) -> None:
    with temporary_account(f"fofoca-m{os.getpid() % 10_000}") as name:
        user = User(name, lab)
        lab.ok("slurm", "install", user.home / "bin")
        user.write("job.sh", "#!/bin/sh\n#SBATCH --mem=100M --output=result\necho $SLURM_JOB_ID $(id -un)\n")
        done = user.shell("bin/sbatch --parsable --wait job.sh")
        assert done.code == 0, done.err
        assert (user.home / "result").read_text().split() == [done.out.strip(), name]


def test_sbatch_runs_a_script_of_the_labs_owner(lab: CommandLine, tmp_path: Path) -> None:
    lab.ok("slurm", "install", tmp_path)
    done = subprocess.run(
        [tmp_path / "sbatch", "--parsable", "--wait"],
        input="#!/bin/sh\n#SBATCH --mem=100M --job-name=fit\necho $SLURM_JOB_ID $SLURM_JOB_NAME\nexit 7\n",
        cwd="/",
        env=lab.full_environment(),
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 7, done.stderr
    job = int(done.stdout)
    assert lab.ok("logs", job).out == f"{job} fit\n"


def test_python_executor_maps_a_function(lab: CommandLine, tmp_path: Path) -> None:
    command = [sys.executable, "-c", PYTHON_PROGRAM]
    output = subprocess.check_output(command, cwd=tmp_path, env=lab.full_environment(), timeout=COMMAND_TIMEOUT_S)
    assert int(output) == sum(n * n for n in range(100))


def test_simulator_replays_the_history_of_the_lab(lab: CommandLine, tmp_path: Path) -> None:
    lab.ok("run", *SMALL, "--", "sleep", "0.2")
    history = tmp_path / "history.csv"
    lab.ok("history", "-o", history)
    report = lab.ok("sim", "run", history, "--processors", 2, "--json").json
    assert report["bad_lines"] == 0
    assert report["makespan_s"] >= 0.2


@needs_lxc
def test_service_responds_at_its_published_port(lab: CommandLine) -> None:
    serve = ("sh", "-c", "echo hello >/tmp/index.html; exec httpd -f -p 8080 -h /tmp")
    lab.ok("service", "deploy", "web", *SMALL, "--publish", "8088:8080", "--", *serve)
    request = ("lab", "exec", "n1", "--", *CURL, "http://10.78.0.2:8088")
    assert eventually("the service responds", lambda: lab(*request).out) == "hello\n"


def test_job_restarts_on_another_node_after_its_host_fails(lab: CommandLine) -> None:
    job = lab.submit(*SMALL, "--constraint", "node!=n1", "--", "sleep", 600)

    def running_on() -> str | None:
        task = lab.task(job)
        return task["node"] if task["state"] == "running" else None

    failed = eventually("the job runs", running_on)
    lab.ok("lab", "kill", failed, "--host")
    eventually("the job runs on another node", lambda: running_on() not in (None, failed))
    assert lab.nodes()[failed]["state"] == "failed"
