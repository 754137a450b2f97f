"""Checkpoints of real programs in containers, across kills and host failures."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.downloads import PYTORCH
from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.transcript import ROOT, run_example

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

SMALL = ("--image", "busybox", "--cpu", "100m", "--memory", "32M", "--checkpoint-every", "1s")
STALLED_SAVE = """
addresses=$(grep $(hostname) /etc/hosts | cut -d' ' -f1 | xargs)
echo "attempt $FOFOCA_ATTEMPT has $(cat out/model out/optimizer out/done/input | xargs) at $addresses"
exec 3>> out/train.log
if [ "$RANK" = 0 -a ! -e out/optimizer ]; then
    rm -r out/done; echo one > out/model; echo one > out/optimizer.tmp; mv out/optimizer.tmp out/optimizer
    until [ -e go ]; do echo waiting >&3; sleep 0.1; done
    echo two > out/model; exec 4> out/optimizer; printf t >&4
fi
sleep 600
"""


@pytest.fixture
def lab(fofoca: CommandLine) -> Iterator[CommandLine]:
    yield fofoca
    fofoca("lab", "down")


def printed(lab, job, rank, pattern):
    """Wait until a rank's output has a match, and return the match's first group."""
    search = lambda: re.search(pattern, lab("logs", job, "--task", rank).out)  # noqa: E731
    return eventually(f"rank {rank} prints {pattern}", search, 300)[1]


def test_gang_resumes_from_complete_save_after_agent_restart_and_interrupted_save(lab, tmp_path: Path, monkeypatch):
    lab.ok("lab", "up", "--nodes", 2)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "out/done").mkdir(parents=True)
    (tmp_path / "out/done/input").write_text("deleted")
    (tmp_path / "out/data").write_bytes(os.urandom(2 << 20))  # A large upload makes the work directory an overlay.
    job = lab.submit(*SMALL, "--nodes", 2, "--upload", "out", "--artifact", "out", "--", "sh", "-c", STALLED_SAVE)
    task = eventually("a checkpoint is stored", lambda: "checkpoint" in lab.task(job) and lab.task(job))
    lab.ok("lab", "kill", task["node"])
    lab.ok("lab", "start", task["node"])
    eventually("the task is reachable", lambda: lab("exec", f"{job}.0", "--", "touch", "/run/work/go").code == 0)
    eventually("the save stalls", lambda: "out/optimizer is open for writing" in lab.ok("job", "show", job).out)

    lab.ok("job", "requeue", job)

    for rank in (0, 1):
        assert re.fullmatch(r"one one at [\d.]+", printed(lab, job, rank, r"attempt (?!1 )\d+ has (.*)"))


@pytest.mark.skipif(not PYTORCH.path.exists(), reason=PYTORCH.skip_reason)
def test_pytorch_job_has_the_same_weights_after_a_host_failure(lab, tmp_path: Path) -> None:
    lab.ok("lab", "up", "--nodes", 3, timeout_s=200)
    lab.ok("image", "import", "pytorch", PYTORCH.path, timeout_s=600)
    user = CommandLine(lab.lab, {"FOFOCA_TOKEN": lab.ok("token", "create", "--user", "ana").out.strip()})
    (expected,) = re.findall(r"has the weights (\w+)", run_example("pytorch", tmp_path, user.full_environment()))
    command = re.search(r"\$ fofoca submit (.*)", (ROOT / "examples/pytorch/README.md").read_text().replace("\\\n", ""))
    job = user.submit(*command[1].replace("--upload ", f"--upload {tmp_path}/").split())
    task = eventually("a checkpoint is stored", lambda: "checkpoint" in user.task(job) and user.task(job), 300)
    assert user.job(job)["owner"] == "ana"

    lab.ok("lab", "kill", task["node"], "--host")

    for rank in (0, 1):
        assert printed(user, job, rank, r"has the weights (\w+)") == expected
        assert printed(user, job, rank, r"starts at step ([1-9]\d*)") in ("100", "200", "300")
    eventually("the job succeeds", lambda: user.job(job)["state"] == "succeeded")
