"""A regular user is notified of a job's result and of its usage compared with its request, on a lab of three nodes."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

HOOK = """
from http.server import BaseHTTPRequestHandler, HTTPServer
class Hook(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response(204)
        self.end_headers()
HTTPServer(("", 9000), Hook).handle_request()
"""


def test_webhook_and_seff_recommend_resource_requests(ana: User, tmp_path: Path) -> None:
    hook_output = tmp_path / "heard"
    hook = ana.fofoca.start("lab", "exec", "n2", "--", "timeout", "60", "python3", "-c", HOOK, output=hook_output)
    try:
        eventually("it listens", lambda: ana.fofoca("lab", "exec", "n2", "--", "grep", ":2328 ", "/proc/net/tcp").out)
        ana.write("job.sh", "#!/bin/sh\n#SBATCH --mem=1G\necho too bad; exit 3\n")
        job = ana("submit", "--notify", "http://n2:9000/", "job.sh").out.strip()
        eventually("it is told", lambda: hook_output.read_text().endswith("\n"))
    finally:
        hook.kill()
        hook.wait()
    notification = json.loads(hook_output.read_text())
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
