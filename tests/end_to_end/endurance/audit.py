"""The final audit, which finds jobs that were lost, ran twice or got another job's output, and resources that nodes
leaked.

It compares three sources for every job: the response that its client received, its home node's record, and the logs
that its tasks wrote.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fofoca_cli.lab import status
from scheduler.model.job import OnLost, State
from sim.checks.guarantees import Attempt, attempt_errors, job_id_errors, result_errors
from tests.end_to_end.census import Node, diff_resources
from tests.end_to_end.command_line import eventually
from tests.end_to_end.endurance.load import Load, Submission
from tests.upgrade.mixed_lab import MixedLab
from tests.waiting import remaining

END_TIMEOUT_S = 300.0
CLEANUP_TIMEOUT_S = 150.0
FINAL = ("succeeded", "failed", "cancelled", "lost")
GROWTH_MAX = 2.0
LINES_MAX = 30
WARM_UP_KINDS = ("batch", "talking", "array", "published")
IGNORED_PREFIXES = ("file ", "folder mounts/", "mount ", "descriptor user:")
"""Prefixes of resources that nodes retain on purpose, in amounts that depend on the workload, such as images, output
and ID maps.
"""
HA_DEPENDENT = ("process etcd", "/stand_ins/", "elements = {")
"""Texts of the resources that depend on which hosts are etcd members, failover nodes or permanently lost."""


class Audit:
    """The audit of one lab. Create it before the first fault, because it records a baseline."""

    def __init__(self, lab: MixedLab, load: Load, *, protected: bool) -> None:
        self._ignored = HA_DEPENDENT if protected else ()
        self._lab = lab
        self._load = load
        self._warm_up()
        self._before = {name: self._resources(name) for name in self._lab.nodes}
        self._memory = {name: self._memory_bytes(name) for name in self._lab.nodes}

    def _warm_up(self) -> None:
        """Run some jobs on each node, so that all resources that are created only once exist."""
        for node, kind in [(node, kind) for node in self._lab.nodes for kind in WARM_UP_KINDS]:
            job = self._load.submit_now(kind, node)
            eventually("it ends", lambda: self._state(node, job) in FINAL, END_TIMEOUT_S)  # noqa: B023
        time.sleep(2.0)

    def _state(self, node: str, job: int) -> str:
        return str(self._load.request(node, "GET", f"/v1/jobs/{job}")[1].get("state"))

    def _resources(self, name: str) -> Counter[str]:
        held = Node(self._lab.fofoca, name).resources_in_use()
        # The ledger's write-ahead log is opened at the first synced commit, which may be long after the start.
        relevant = {line: count for line, count in held.items() if not line.endswith("ledger.db-wal")}
        relevant = {
            line: count for line, count in relevant.items() if not any(fragment in line for fragment in self._ignored)
        }
        return Counter({line: count for line, count in relevant.items() if not line.startswith(IGNORED_PREFIXES)})

    def _memory_bytes(self, name: str) -> int:
        pid = status.agent_pid(self._lab.node(name))
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096

    def differences(self) -> list[str]:
        """Finish all jobs and return one line per difference."""
        self._load.finish(END_TIMEOUT_S)
        differences = [*self._check_jobs(), *self._check_texts()]
        if len(differences) > LINES_MAX:
            differences[LINES_MAX:] = [f"and {len(differences) - LINES_MAX} more"]
        self._warm_up()
        return [*differences, *remaining(self._leaks, CLEANUP_TIMEOUT_S)]

    # --- Jobs

    def _check_jobs(self) -> Iterator[str]:
        accepted = []
        for number, submission in enumerate(self._load.submissions):
            accepted.append((submission.id, f"submission {number} (a {submission.kind} of {submission.node})"))
            if not submission.excused:
                yield from self._check_job(submission)
        yield from (f"doubled: {error}" for error in job_id_errors(accepted))

    def _check_job(self, submission: Submission) -> Iterator[str]:
        via_node = self._lab.nodes[submission.id // 1000 % len(self._lab.nodes)]
        number, response = self._load.request(via_node, "GET", f"/v1/jobs/{submission.id}")
        if number != 200:
            yield f"lost: {submission.kind} {submission.id} of {submission.node}: {number} {response}"
            return
        ended = {task["state"] for task in response["tasks"]} & {"succeeded", "failed"}
        for task in response["tasks"]:
            if submission.kind == "gang" and ended and task["state"] in ("lost", "cancelled"):
                continue  # a gang does not restart once one of its tasks has finished
            lines = self._task_log(submission.id, task["index"])
            problems = (*self._check_final_state(submission, task, lines), *self._check_attempts(submission, lines))
            yield from (
                problem.replace(":", f": {submission.kind} {submission.id}.{task['index']} of {submission.node}", 1)
                for problem in problems
            )

    def _task_log(self, job: int, index: int) -> list[str]:
        paths = [directory / f"{job}.{index}" for directory in self._load.log_dirs]
        return [line for path in paths if path.exists() for line in path.read_text(errors="replace").splitlines()]

    def _check_final_state(self, submission: Submission, task: dict[str, Any], lines: list[str]) -> Iterator[str]:
        state = task["state"]
        reason = task["reason"]
        if state == "succeeded" and submission.kind != "service":
            outcomes = [State.SUCCEEDED for line in lines if line.startswith("end ")]
            yield from (f"lost: {error}" for error in result_errors(State.SUCCEEDED, outcomes))
        elif submission.kind == "greedy" and state == "failed" and "out of memory" in reason:
            pass  # released home nodes add a prefix to the reason
        elif submission.kind == "greedy" and state == "lost" and task["attempt"] >= submission.body["attempts_max"]:
            pass  # few attempts on one node, which may be cut off during the last
        elif state not in FINAL or (state != "cancelled" and submission.kind != "once"):
            yield f"lost: is {state} on {task['node']}: {reason}"

    def _check_attempts(self, submission: Submission, lines: list[str]) -> Iterator[str]:
        """Judge the attempts in a task's log. An attempt lasts from its first line to its last."""
        if submission.may_have_rerun:
            return
        numbers = [int(line.split()[1]) for line in lines]
        ends = {number: position + 1 for position, number in enumerate(numbers)}
        starts = [position for position, line in enumerate(lines) if line.startswith("start ")]
        attempts = [Attempt(numbers[start], start, ends[numbers[start]]) for start in starts]
        for error in attempt_errors(attempts, OnLost(submission.body.get("on_lost", "requeue"))):
            yield f"doubled: {error}"

    # --- Ownership of output

    def _check_texts(self) -> Iterator[str]:
        """Check that each text belongs to one job, and that each job's output is its own text."""
        jobs_of: defaultdict[str, set[int]] = defaultdict(set)
        for path in (path for directory in self._load.log_dirs for path in directory.iterdir()):
            for line in path.read_text(errors="replace").splitlines():
                jobs_of[line.split()[-1]].add(int(path.stem))
        for text, jobs in jobs_of.items():
            if len(jobs) > 1 and text != "first":
                yield f"doubled: one submission ran as jobs {sorted(jobs)}"
        for submission in self._load.submissions:
            if not submission.excused:
                _, output = self._load.request_bytes(
                    submission.node, "GET", f"/v1/jobs/{submission.id}/logs?limit=4000"
                )
                if others := set(output.decode(errors="replace").splitlines()[:-1]) - {submission.text}:
                    yield f"somebody else's: the output of {submission.kind} {submission.id} has {sorted(others)[:3]}"

    # --- Nodes

    def _leaks(self) -> Iterator[str]:
        for name in self._lab.nodes:
            yield from (f"{name}: {line}" for line in diff_resources(self._before[name], self._resources(name)))
            grown = self._memory_bytes(name) / self._memory[name]
            if grown > GROWTH_MAX:
                yield f"{name}: left: its agent has {grown:.1f} times the memory that it had"
