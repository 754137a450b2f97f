"""What is different at the end: jobs that are gone, ran twice or got another's, and what is left on the nodes.

Compares three accounts of every job: what its client was told, what its home says, and what its tasks wrote down
themselves (no test module).
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from node.lab import status
from tests.end_to_end.census import Node, compared
from tests.end_to_end.command_line import eventually
from tests.end_to_end.endurance.load import Load, Submission
from tests.upgrade.mixed_lab import NODES, MixedLab

END_TIMEOUT_S = 300.0
LEFT_TIMEOUT_S = 150.0
FINAL = ("succeeded", "failed", "cancelled", "lost")
GROWTH_MAX = 2.0
LINES_MAX = 30
WARMING = ("batch", "talking", "array", "published")
PASSING = ("file ", "folder mounts/", "mount ", "descriptor user:")
"""What nodes keep on purpose, in amounts that depend on what ran there, such as images, outputs and maps of ids."""


class Reckoning:
    """Of one lab; made before the trouble begins."""

    def __init__(self, lab: MixedLab, load: Load) -> None:
        self._lab = lab
        self._load = load
        self._warm_up()
        self._before = {name: self._holds(name) for name in NODES}
        self._memory = {name: self._memory_bytes(name) for name in NODES}

    def _warm_up(self) -> None:
        """Some jobs on each node, so that what is made once is there."""
        for node, kind in [(node, kind) for node in NODES for kind in WARMING]:
            job = self._load.submit_now(kind, node)
            eventually("it ends", lambda: self._state(node, job) in FINAL, END_TIMEOUT_S)  # noqa: B023
        time.sleep(2.0)

    def _state(self, node: str, job: int) -> str:
        return str(self._load.ask(node, "GET", f"/v1/jobs/{job}")[1].get("state"))

    def _holds(self, name: str) -> Counter[str]:
        held = Node(self._lab.fofoca, name).holds()
        # The ledger's log is read with the first commit that is synced, which may be long after the start.
        kept = {line: count for line, count in held.items() if not line.endswith("ledger.db-wal")}
        return Counter({line: count for line, count in kept.items() if not line.startswith(PASSING)})

    def _memory_bytes(self, name: str) -> int:
        pid = status.agent_pid(self._lab.node(name))
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096

    def differences(self) -> list[str]:
        """Return a line for each."""
        self._load.finish(END_TIMEOUT_S)
        differences = [*self._of_jobs(), *self._of_texts()]
        if len(differences) > LINES_MAX:
            differences[LINES_MAX:] = [f"and {len(differences) - LINES_MAX} more"]
        self._warm_up()
        deadline = time.monotonic() + LEFT_TIMEOUT_S
        while (left := list(self._left())) and time.monotonic() < deadline:
            time.sleep(2.0)
        return [*differences, *left]

    # --- jobs

    def _of_jobs(self) -> Iterator[str]:
        by_id: dict[int, Submission] = {}
        for each in self._load.submissions:
            other = by_id.setdefault(each.id, each)
            if other is not each:
                yield f"doubled: {each.id} is a {other.kind} of {other.node} and a {each.kind} of {each.node}"
            if not each.excused:
                yield from self._of_job(each)

    def _of_job(self, one: Submission) -> Iterator[str]:
        asked = NODES[one.id // 1000 % len(NODES)]
        number, answer = self._load.ask(asked, "GET", f"/v1/jobs/{one.id}")
        if number != 200:
            yield f"lost: {one.kind} {one.id} of {one.node}: {number} {answer}"
            return
        ended = {task["state"] for task in answer["tasks"]} & {"succeeded", "failed"}
        for task in answer["tasks"]:
            if one.kind == "gang" and ended and task["state"] in ("lost", "cancelled"):
                continue  # a gang does not start again once one of its tasks has ended
            lines = self._written(one.id, task["index"])
            troubles = (*self._of_end(one, task, lines), *self._of_attempts(one, lines))
            yield from (
                trouble.replace(":", f": {one.kind} {one.id}.{task['index']} of {one.node}", 1) for trouble in troubles
            )

    def _written(self, job: int, index: int) -> list[str]:
        paths = [folder / f"{job}.{index}" for folder in self._load.written]
        return [line for path in paths if path.exists() for line in path.read_text(errors="replace").splitlines()]

    def _of_end(self, one: Submission, task: dict[str, Any], lines: list[str]) -> Iterator[str]:
        state, reason = task["state"], task["reason"]
        if state == "succeeded" and one.kind != "service":
            if not any(line.startswith("end ") for line in lines):
                yield "lost: succeeded without having run"
        elif one.kind == "greedy" and state == "failed" and "out of memory" in reason:
            pass  # homes of the released version put a word of theirs before it
        elif one.kind == "greedy" and state == "lost" and task["attempt"] >= one.body["attempts_max"]:
            pass  # it has few tries and one node, which may be cut off during the last
        elif state not in FINAL or (state != "cancelled" and one.kind != "once"):
            yield f"lost: is {state} on {task['node']}: {reason}"

    def _of_attempts(self, one: Submission, lines: list[str]) -> Iterator[str]:
        """Some must not be started again, others not while they may still run."""
        starts = sum(line.startswith("start ") for line in lines)
        if one.kind == "once" and starts > 1 and not one.again:
            yield f"doubled: was started {starts} times"
        begun = Counter(line.split()[1] for line in lines if line.startswith("start "))
        if max(begun.values(), default=0) > 1 and not one.again:
            yield f"doubled: an attempt was started twice: {dict(begun)}"
        attempts = [int(line.split()[1]) for line in lines]
        if one.kind == "single" and attempts != sorted(attempts) and not one.again:
            yield f"doubled: ran twice at once, as attempts {attempts}"

    # --- whose is what

    def _of_texts(self) -> Iterator[str]:
        """Each text belongs to one job, and a job's output is its own text."""
        jobs_of: defaultdict[str, set[int]] = defaultdict(set)
        for path in (path for folder in self._load.written for path in folder.iterdir()):
            for line in path.read_text(errors="replace").splitlines():
                jobs_of[line.split()[-1]].add(int(path.stem))
        for text, jobs in jobs_of.items():
            if len(jobs) > 1 and text != "first":
                yield f"doubled: one submission ran as jobs {sorted(jobs)}"
        for one in self._load.submissions:
            if not one.excused:
                _, output = self._load.ask_bytes(one.node, "GET", f"/v1/jobs/{one.id}/logs?limit=4000")
                if others := set(output.decode(errors="replace").splitlines()[:-1]) - {one.text}:
                    yield f"somebody else's: the output of {one.kind} {one.id} has {sorted(others)[:3]}"

    # --- nodes

    def _left(self) -> Iterator[str]:
        for name in NODES:
            yield from (f"{name}: {line}" for line in compared(self._before[name], self._holds(name)))
            grown = self._memory_bytes(name) / self._memory[name]
            if grown > GROWTH_MAX:
                yield f"{name}: left: its agent has {grown:.1f} times the memory that it had"
