"""A regular user is notified of a job's result and of its usage compared with its request, on a lab of three nodes."""

import json
import re

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

HOOK = r"""
while read -r name value && [ -n "$value" ]; do [ "$name" != Content-Length: ] || size=${value%?}; done
head -c "$size" >/tmp/part && mv /tmp/part /tmp/heard
printf 'HTTP/1.0 204 No Content\r\n\r\n'
"""


def test_webhook_and_seff_recommend_resource_requests(ana: User) -> None:
    options = ("--image", "busybox", "--network", "bridge", "--constraint", "node=n2", "--publish", "9000:9000")
    small = ("--cpu", "100m", "--memory", "32M", "--stop-grace", "0s")
    hook = ana.fofoca.ok(
        "submit", *options, *small, "--", "nc", "-ll", "-p", "9000", "-e", "sh", "-c", HOOK
    ).out.strip()
    try:
        eventually("it listens", lambda: ":9000 " in ana.fofoca("exec", hook, "--", "netstat", "-ltn").out)
        ana.write("job.sh", "#!/bin/sh\n#SBATCH --mem=1G\necho too bad; exit 3\n")
        job = ana("submit", "--notify", "http://n2:9000/", "job.sh").out.strip()
        received = eventually("it is told", lambda: ana.fofoca("exec", hook, "--", "cat", "/tmp/heard").out)
    finally:
        ana.fofoca("cancel", hook)
    notification = json.loads(received)
    assert (notification["occasion"], notification["job"]["id"]) == ("fail", int(job))
    message_lines = notification["text"].splitlines()
    ran_s = int(notification["job"]["ended_unix_s"] - notification["job"]["started_unix_s"])
    assert message_lines[0] == f"Slurm Job_id={job} Name=job.sh Failed, Run time 00:00:{ran_s:02}, FAILED, ExitCode 3"
    assert message_lines[-1] == "  too bad"
    lines = ana.shell(f"seff {job}").out.splitlines()
    assert lines[:4] == [
        f"Job ID: {job}", "Cluster: lab", f"User/Group: {ana.name}/{ana.name}", "State: FAILED (exit code 3)",
    ]  # fmt: skip
    assert [line for line in (*message_lines, *lines) if "requested 1G of memory but used" in line][1].startswith(
        "Advice: "
    )


def test_out_of_memory_kill_is_reported_in_job_output(ana: User) -> None:
    ana.write("job.sh", "#!/bin/sh\n#SBATCH --mem=40M -o oom.txt\nsleep 0.5; head -c 200M /dev/zero | tail | wc -c\n")
    job = ana.shell("sbatch --parsable --wait job.sh").out.strip()
    # Some kernels kill a second process while the first is exiting.
    assert re.search(rf"Detected \d+ oom_kill events? in StepId={job}\.batch\.", (ana.home / "oom.txt").read_text())
