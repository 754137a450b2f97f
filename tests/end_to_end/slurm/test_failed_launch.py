"""Only the launcher's own report marks an attempt as not started, in new and in warm containers."""

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import SMALL, User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

IN_RANGES = ("--array", "0-59", "--cpu", "1")
"""Tasks that can all start at once would be sent individually."""
START_PATHS = pytest.mark.parametrize(
    ("options", "count"), [((), 1), (("--array", "0-1"), 2), (IN_RANGES, 60)], ids=["new", "warm", "range"]
)


def run_to_end(user: User, script: str, *options: str) -> str:
    user.write("job.sh", f"#!/bin/bash\n{script}\n")
    job = user("submit", *SMALL, *options, "job.sh").out.strip()
    assert user("wait", job).code == 1
    return job


def exit_codes(user: User, job: str) -> list[str]:
    return user.shell(f"sacct -nPX -o ExitCode -j {job}").out.split()


@START_PATHS
def test_command_that_prints_the_launchers_error_runs_once(ana: User, options: tuple[str, ...], count: int) -> None:
    runs = ana.write("runs", "")
    script = 'echo $(ls /proc/self/fd) >> runs; echo "fofoca: can\'t read the input file x: gone" >&2; exit 1'
    job = run_to_end(ana, script, "-o", "/dev/null", *options)
    assert runs.read_text().splitlines() == ["0 1 2 3"] * count
    assert exit_codes(ana, job) == ["1:0"] * count


@START_PATHS
def test_only_the_task_without_an_input_file_is_not_started(ana: User, options: tuple[str, ...], count: int) -> None:
    missing = (count - 1) * 3 // 4
    for index in set(range(count)) - {missing}:
        ana.write(f"input-{count}-{index}", "")
    job = run_to_end(ana, "true", "-o", "/dev/null", "--input", f"input-{count}-%a", *options)
    assert sorted(exit_codes(ana, job)) == ["0:0"] * (count - 1) + ["0:53"]
    tasks = ana("job", job, "--json").json["tasks"]
    assert [task["index"] for task in tasks if task["result"]["not_started"]] == [missing]


def test_output_file_in_the_private_tmp_is_refused(ana: User) -> None:
    script = str(ana.write("job.sh", "#!/bin/sh\ntrue\n"))
    for line in (
        "sbatch --chdir=/tmp job.sh",
        "fofoca run --error /dev/shm/errors true",
        "srun --mem=64M --output=/tmp/task-%t true",
    ):
        refused = ana.shell(line)
        assert refused.code, line
        assert "Each job has a private /" in refused.err
    ana.fofoca.ok("run", *SMALL, "--image", "busybox", "--chdir", "/tmp", script)


def test_task_without_its_directory_is_not_started(ana: User) -> None:
    job = ana("submit", *SMALL, "--chdir", "/nowhere", "--", "true").out.strip()
    waited = ana("wait", job)
    assert (waited.code, "--sync" in waited.err) == (1, True)
    (task,) = ana("job", job, "--json").json["tasks"]
    assert task["result"]["not_started"]
    assert task["node"] != task["previous"][0]["node"]
    for line in ("salloc --mem=64M srun --chdir=/nowhere true", "srun --mem=64M --chdir=/nowhere true"):
        step = ana.shell(line)
        assert (step.code, "cannot change to /nowhere" in step.err) == (1, True), step.err


def test_exec_leaves_the_log_unchanged(ana: User) -> None:
    job = ana("submit", *SMALL, "--", "sh", "-c", "until [ -e /tmp/end ]; do sleep 0.1; done").out.strip()
    eventually("the command is executed", lambda: ana("exec", job, "--", "touch", "/tmp/end").code == 0)
    assert ana("wait", job).code == 0
    logs = ana("logs", job)
    assert logs.out + logs.err == ""
