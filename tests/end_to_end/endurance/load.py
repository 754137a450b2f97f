"""Submit jobs of all kinds and record the responses that their clients receive.

Every submission has a unique text. Its tasks print the text and write it to a directory that no fault affects, which
reveals whose output, result and ID a client gets. A submission that gets no response is retried with its idempotency
key, as a real client should do.
"""

import http.client
import json
import random
import re
import shutil
import socket
import time
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.end_to_end.slurm.accounts import User
from tests.upgrade.mixed_lab import MixedLab

DIRECTORY = "endurance"
ANA_DIRECTORY = f"ana/{DIRECTORY}"
RESPONSE_TIMEOUT_S = 20.0
OK, REFUSED = 200, 400
"""A status of `REFUSED` or above means that the node responded but created no job."""
TRIES = 100
OTHER_DIRECTORY = "its home has another data directory now"

SCRIPT = """
say() { echo "$1 $FOFOCA_ATTEMPT $TEXT" >>"$SHARED/$FOFOCA_JOB_ID.$FOFOCA_TASK_INDEX"; }
say start; echo "$TEXT"; left=$LASTS
[ -z "$TAKES" ] || dd if=/dev/zero of=/much/file bs=1M count="$TAKES" 2>/dev/null
while [ "$left" -gt 0 ]; do sleep 0.5; say beat; left=$((left - 1)); done
[ "$FOFOCA_TASK_INDEX" != 20 ] || sleep 1
[ -z "$MUCH" ] || yes "$TEXT" | head -n 20000
say end
"""
KINDS: dict[str, dict[str, Any]] = {
    "batch": {},
    "talking": {"env": {"MUCH": "1"}},
    "once": {"on_lost": "fail"},
    "single": {"on_lost": "single"},
    "array": {"array": "0-4%3"},
    "short": {"array": "0-59", "cpu_milli": 300, "reuse": True, "network": "none"},
    "gang": {"gang": {"nodes": 2, "tasks_per_node": 1}},
    "crowd": {"array": "0-3", "cpu_milli": 400},
    "greedy": {
        "array": "0-2",
        "constraints": ["node=n1"],
        "attempts_max": 3,
        "env": {"TAKES": "180"},
        "limit": {"memory_bytes": 256 << 20},
        "files": {"tmpfs": [{"target": "/much", "size_bytes": 256 << 20}]},
    },
    "service": {"kind": "service"},
    "published": {"networking": {"publish": [{"port": 80}]}},
    "plain": {},
    "slurm": {},
}
"""The options of each kind of job.

- `plain` jobs are submitted by a host account and run on the host's files. `slurm` jobs are the same, but use sbatch.
- `short` jobs run in ranges, and one of their tasks is long-running.
- `crowd` jobs request much more CPU than they use.
- `greedy` jobs use more memory than they request, and together more than a node has.

The last two kinds keep nodes at their overcommit limit. Greedy jobs go to the one node that always runs the current
version, because the released version lets them harm other tasks.
"""
HOST_ACCOUNT_KINDS = ("plain", "slurm")
NUMBER = re.compile(r"[0-9]+")
"""Matches the numbers in a refusal, which are masked so that refusals with the same reason are grouped."""
DURATION_MAX = {"single": 40, "once": 20, "crowd": 100, "short": 0}
"""The maximum duration of each kind in half seconds. The default is 8."""
SERVICES_MAX = 3


@dataclass
class Submission:
    """A job as its client sees it."""

    kind: str
    text: str
    node: str
    body: dict[str, Any]
    id: int = 0
    directory: int = 0
    """The number of the home node's data directory that stores the job."""
    excused: str = ""
    """The reason why the job may be missing, or "" if it must still exist."""
    may_have_rerun: bool = False
    """Whether the home node was restored from a backup, so that tasks that finished since may have run twice."""


class SocketConnection(http.client.HTTPConnection):
    """An HTTP connection to an agent's Unix socket, which exists whichever version created the lab."""

    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=RESPONSE_TIMEOUT_S)
        self._path = path

    def connect(self) -> None:
        """Connect to the socket. `http.client` calls this method."""
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class Load:
    """Generates submissions and records the node that accepted each."""

    def __init__(self, lab: MixedLab, user: User, rng: random.Random) -> None:
        self.lab = lab
        self._user = user
        self._rng = rng
        # A lab that the released version created does not support host accounts.
        self._kinds = [
            kind
            for kind in KINDS
            if kind not in (*HOST_ACCOUNT_KINDS, "short") or lab.present == frozenset(self.lab.nodes)
        ]
        self.submissions: list[Submission] = []
        self._unanswered: list[Submission] = []
        self.directories: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.latencies_s: defaultdict[str, list[float]] = defaultdict(list)
        """Each node's submission latencies since the last sample."""
        self._shared = Path(lab.node("n1").data).with_name("homes") / ANA_DIRECTORY
        self._shared.mkdir(parents=True, exist_ok=True)
        self._shared.chmod(0o777)
        user_dir = user.home / DIRECTORY
        user_dir.mkdir()
        shutil.chown(user_dir, user.name)
        self.log_dirs = (self._shared, user_dir)

    def __str__(self) -> str:
        kinds = Counter(submission.kind for submission in self.submissions)
        counted = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
        refused = "".join(f"; {count} refused: {reason}" for reason, count in self.refused.items())
        return f"{len(self.submissions)} jobs ({counted}), {len(self._unanswered)} without an answer{refused}"

    # --- Client actions

    def step(self) -> None:
        """Submit a job or retry a submission, and cancel a service if there are too many."""
        if self._unanswered and self._rng.random() < 0.5:
            self._send(self._unanswered.pop(0))
            return
        kind = self._rng.choice(self._kinds)
        node = "n1" if kind in HOST_ACCOUNT_KINDS else self._rng.choice(self.lab.nodes)
        self.submit(kind, node)
        services = [
            submission for submission in self.submissions if submission.kind == "service" and not submission.excused
        ]
        if len(services) > SERVICES_MAX:
            self._cancel(self._rng.choice(services))

    def submit(self, kind: str, node: str) -> None:
        text = f"text-{self._rng.getrandbits(48):012x}"
        self._send(Submission(kind, text, node, self._body(kind, text)))

    def _body(self, kind: str, text: str, duration: int | None = None) -> dict[str, Any]:
        options = {**KINDS[kind]}
        if duration is None:
            duration = 1_000_000 if kind == "service" else self._rng.randint(0, DURATION_MAX.get(kind, 8))
        env = {"TEXT": text, "SHARED": str(self._shared), "LASTS": str(duration), **options.pop("env", {})}
        volume = {"name": "homes", "folder": ANA_DIRECTORY, "target": str(self._shared)}
        return {
            "name": kind,
            "argv": ["sh", "-c", SCRIPT],
            "env": env,
            "image": "busybox",
            "cpu_milli": 20,
            "memory_bytes": 16 << 20,
            "attempts_max": TRIES,
            **options,
            "files": {"volumes": [volume], **options.get("files", {})},
        }

    def _send(self, submission: Submission) -> None:
        submission.directory = self.directories[submission.node]
        if submission.kind in HOST_ACCOUNT_KINDS:
            self._send_as_account(submission)
            return
        started_s = time.monotonic()
        status, response = self.request(submission.node, "POST", "/v1/jobs", submission.body, key=submission.text)
        if 0 < status < REFUSED:
            self.latencies_s[submission.node].append(time.monotonic() - started_s)
        if not status:
            self._unanswered.append(submission)
        elif status >= REFUSED:
            self.refused[NUMBER.sub("N", str(response.get("detail") or response))] += 1
        else:
            submission.id = int(response["id"])
            self.submissions.append(submission)

    def _send_as_account(self, submission: Submission) -> None:
        """Submit with the command line, because the kernel identifies the user.

        Such a submission has no idempotency key, so it is not retried.
        """
        env = {**submission.body["env"], "SHARED": str(self.log_dirs[1])}
        if submission.kind == "slurm":
            variables = "\n".join(f"export {name}={value}" for name, value in env.items())
            self._user.write("endurance.sh", f"#!/bin/sh\n{variables}\n{SCRIPT}")
            ran = self._user.shell("sbatch --parsable --mem=32M --requeue -J slurm -o /dev/null endurance.sh")
        else:
            words = [word for name, value in env.items() for word in ("--env", f"{name}={value}")]
            small = (
                "--image",
                "host",
                "--cpu",
                "20m",
                "--memory",
                "32M",
                "--attempts",
                TRIES,
                "--name",
                submission.kind,
            )
            ran = self._user("submit", *small, *words, "--", "sh", "-c", SCRIPT)
        if ran.code == 0:
            submission.id = int(ran.out)
            self.submissions.append(submission)
        else:
            self.refused[NUMBER.sub("N", ran.err.strip())] += 1

    def _cancel(self, submission: Submission) -> None:
        if self.request(submission.node, "DELETE", f"/v1/jobs/{submission.id}")[0]:
            submission.excused = "cancelled"

    def has_account_tasks_on(self, node: str) -> bool:
        """Return whether any home node reports a host account's task on the node."""
        status, jobs = self.request("n1", "GET", "/v1/jobs?state=pending,running&tasks=live")
        running = [task.get("node") for job in jobs if job["name"] in HOST_ACCOUNT_KINDS for task in job["listed"]]
        return status != OK or node in running

    def scheduled_body(self, line: str) -> dict[str, Any]:
        """Return the body of a small job that runs a shell command with `$SHARED` mounted."""
        return {**self._body("batch", "first"), "name": "scheduled", "argv": ["sh", "-c", line]}

    def submit_blocked(self, node: str) -> int:
        """Submit a held job through this node, and return its ID. It stays unfinished until it is cancelled."""
        status, response = self.request(
            node, "POST", "/v1/jobs", {**self._body("batch", "first"), "queueing": {"hold": True}}
        )
        assert 0 < status < REFUSED, response
        return int(response["id"])

    def submit_now(self, kind: str, node: str) -> int:
        """Submit a short job that runs on this node, and return its ID."""
        body = {**self._body(kind, "first", duration=1), "constraints": [f"node={node}"]}
        status, response = self.request(node, "POST", "/v1/jobs", body)
        assert 0 < status < REFUSED, response
        return int(response["id"])

    def finish(self, timeout_s: float) -> None:
        """Retry the unacknowledged submissions, cancel the services, and wait until all jobs have finished."""
        unanswered, self._unanswered = self._unanswered, []
        for submission in unanswered:
            self._send(submission)
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            live = [job for job in self.request("n1", "GET", "/v1/jobs")[1] if job["state"] in ("pending", "running")]
            if not live:
                return
            for job in live:
                if job["name"] == "service":
                    self.request("n1", "DELETE", f"/v1/jobs/{job['id']}")
            time.sleep(1.0)

    # --- Requests

    def request(
        self, node: str, method: str, path: str, body: Any = None, key: str = "", *, as_admin: bool = False
    ) -> tuple[int, Any]:
        """Send a request and return its status and JSON response. The status is 0 if there was no response."""
        status, response = self.request_bytes(node, method, path, body, key, self.lab.lab.token if as_admin else "")
        return status, json.loads(response or b"{}")

    def request_bytes(
        self, node: str, method: str, path: str, body: Any = None, key: str = "", token: str = ""
    ) -> tuple[int, bytes]:
        """Send a request and return its status and raw response.

        By default, POST requests use Ana's token, and all others the administrator's.
        """
        token = token or (self.lab.ana if method == "POST" else self.lab.lab.token)
        headers = {"authorization": f"Bearer {token}", **({"idempotency-key": key} if key else {})}
        with closing(SocketConnection(self.lab.node(node).api_socket)) as connection:
            try:
                connection.request(method, path, None if body is None else json.dumps(body), headers)
                response = connection.getresponse()
                return response.status, response.read()
            except OSError, http.client.HTTPException:
                return 0, b""

    # --- Data loss at home nodes

    def record_directory_change(self, node: str, directory: int) -> None:
        """Record that a home node now uses another data directory, and so has only the jobs that are stored there."""
        self.directories[node] = directory
        for submission in self.submissions:
            if submission.node == node and submission.directory != directory:
                submission.excused = submission.excused or OTHER_DIRECTORY
            elif submission.node == node and submission.excused == OTHER_DIRECTORY:
                submission.excused = ""

    def record_restore(self, node: str, known: int) -> None:
        """Record that a home node was restored from a backup that was taken after `known` submissions."""
        for number, submission in enumerate(self.submissions):
            if submission.node == node and submission.directory == self.directories[node]:
                submission.may_have_rerun = True
                if number >= known:
                    submission.excused = (
                        submission.excused or "it was taken after the backup that its home went back to"
                    )
