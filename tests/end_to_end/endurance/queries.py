"""Query jobs during the run, mostly those with an unreachable home node, and check the responses.

A response may report the known state, or that the home node is unreachable. It must never deny a job whose ID a client
received, report a wrong final state, or omit a job from a list without naming its home node.
"""

import json
import random
import re
import subprocess
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from fofoca_cli.lab import status
from tests.end_to_end.command_line import CommandResult, stop
from tests.end_to_end.endurance.faults import trace
from tests.end_to_end.endurance.load import Load, Submission
from tests.upgrade.mixed_lab import MixedLab

EVERY_S = 4.0
RESPONSE_S_MAX = 75.0
RECENT = 60
"""The number of newest jobs to choose from. Most of them have not finished."""
TASKS = {"array": 5, "crowd": 4, "greedy": 3, "gang": 2}
"""The number of tasks of each kind of job. The default is 1."""
MAY_FAIL = ("service", "once", "greedy", "gang")
ENDS = {"succeeded": True, "failed": False, "cancelled": False, "lost": False}
SLURM_ENDS = {"COMPLETED": True, "FAILED": False, "CANCELLED": False, "NODE_FAIL": False, "TIMEOUT": False}
DENIAL = re.compile(r"job \S+ not found|no job \d|no such job|unknown job|invalid job id", re.IGNORECASE)
UNREACHABLE = re.compile(
    r"belongs to that node|unreachable|cannot reach|no response|not respond|timed out"
    # Released nodes use the following wording.
    r"|it alone knows|can't be reached|no answer|does not answer|unable to contact|is away",
    re.IGNORECASE,
)
NO_AGENT = "Cannot reach an agent at"
UNKNOWN = 999_999_001
"""An ID that no job gets."""


@dataclass
class Query:
    """A query in progress. `finished` is whether the job had finished when the query started."""

    command: str
    submission: Submission
    via_node: str
    process: subprocess.Popen[str]
    since_s: float
    finished: bool

    def has_exited(self) -> bool:
        """Return whether the command has exited. Its output so far is read, because a full pipe would block it."""
        try:
            self.process.communicate(timeout=0.01)
        except subprocess.TimeoutExpired:
            return False
        return True


class Queries:
    """Runs queries against one lab, one at a time."""

    def __init__(self, lab: MixedLab, load: Load, slurm: Path, rng: random.Random) -> None:
        """`slurm` is the directory with the Slurm-compatible commands, which may not be installed."""
        self._lab = lab
        self._load = load
        self._rng = rng
        self._squeue = slurm / "squeue"
        self._commands = ["job", "jobs", "wait", "explain", *(["squeue"] if self._squeue.exists() else [])]
        self._next_s = 0.0
        self._open: Query | None = None
        self._denial_code = lab.fofoca("job", UNKNOWN).code
        self._wrong: dict[str, str] = {}
        self.counts: Counter[str] = Counter()

    def __str__(self) -> str:
        summary = ", ".join(f"{count} {command}" for command, count in sorted(self.counts.items())) or "nothing"
        return f"asked {summary}, {len(self._wrong)} kinds of wrong answers"

    def step(self, now: float, affected: Collection[str]) -> None:
        """Check a completed query, and occasionally start a new one. `affected` lists the nodes that have a fault."""
        if self._open is not None:
            if not self._open.has_exited() and now < self._open.since_s + RESPONSE_S_MAX:
                return
            self._read(self._open)
            self._open = None
        if now < self._next_s:
            return
        self._next_s = now + self._rng.expovariate(1 / EVERY_S)
        live_nodes = [name for name in sorted(self._lab.present) if status.agent_pid(self._lab.node(name))]
        known = [
            submission
            for submission in self._load.submissions[-RECENT:]
            if not submission.excused and not submission.may_have_rerun
        ]
        known = [submission for submission in known if submission.node in affected] or known
        if live_nodes and known:
            self._start_query(self._rng.choice(known), self._rng.choice(live_nodes), now)

    def _start_query(self, submission: Submission, via_node: str, now: float) -> None:
        command = self._rng.choice(self._commands)
        self.counts[
            f"{command}{' of a home in trouble' * (not status.agent_pid(self._lab.node(submission.node)))}"
        ] += 1
        at = ("--node-api", self._lab.url(via_node))
        words: dict[str, tuple[object, ...]] = {
            "job": ("job", submission.id, "--json", *at),
            "jobs": ("jobs", "--name", submission.kind, "--json", *at),
            "wait": ("wait", submission.id, "--timeout", "2s", *at),
            "explain": ("explain", submission.id, *at),
            "squeue": (
                *("lab", "exec", via_node, "--", "env", f"FOFOCA_API={self._lab.url(via_node)}"),
                *(self._squeue, "-h", "-t", "all", "-j", submission.id, "-o", "%T"),
            ),
        }
        process = self._lab.fofoca.start(*words[command])
        self._open = Query(command, submission, via_node, process, now, self._has_finished(submission))

    def _read(self, query: Query) -> None:
        if query.process.poll() is None:
            stop(query.process)
            self._record_problem(
                query, "goes on, though a silent node is given up after a minute", CommandResult(-1, "", "")
            )
            return
        out, err = query.process.communicate()
        result = CommandResult(query.process.returncode, out, err)
        if not query.submission.excused and not query.submission.may_have_rerun:
            for problem in self._problems(query, result):
                self._record_problem(query, problem, result)

    def _problems(self, query: Query, result: CommandResult) -> Iterator[str]:
        submission = query.submission
        command = query.command
        if "Traceback" in result.err or "unexpected error" in result.err.lower():
            yield "is answered by an error of the program"
        if DENIAL.search(result.err + result.out) and not (command == "squeue" and self._has_finished(submission)):
            yield "is said not to exist"
        elif NO_AGENT in result.err:
            return  # A fault stopped the queried agent after the command had started.
        elif command != "squeue" and result.code == self._denial_code and UNREACHABLE.search(result.err):
            yield "has the exit code of a job that does not exist, because its home is away"
        state = self._state(query, result)
        if state is None and command == "jobs" and result.code == 0 and submission.node not in result.err:
            yield "is left out of a list, whose reader is not told"
        ends = ENDS | SLURM_ENDS
        if state in ends and (ends[state] and not self._has_finished(submission)):
            yield f"is said to be {state}, and has not ended"
        if state in ends and not ends[state] and submission.kind not in MAY_FAIL:
            yield f"is said to be {state}, and nobody ended it"

    def _state(self, query: Query, result: CommandResult) -> str | None:
        """Return the job's state according to a response, or None if the response has none."""
        if query.command == "wait":
            return {0: "succeeded", 1: "failed"}.get(result.code)
        if query.command == "squeue":
            task_states = set(result.out.split())  # one line per array task
            return task_states.pop() if len(task_states) == 1 else None
        with suppress(ValueError, KeyError, TypeError):
            document = json.loads(result.out)
            if query.command == "job":
                return str(document["state"])
            return next((str(job["state"]) for job in document if job["id"] == query.submission.id), None)
        return None

    def _has_finished(self, submission: Submission) -> bool:
        """Return whether the job has finished, according to the logs that its tasks wrote."""
        ended = set()
        for index in range(TASKS.get(submission.kind, 1)):
            for path in (directory / f"{submission.id}.{index}" for directory in self._load.log_dirs):
                if path.exists() and any(
                    line.startswith("end ") for line in path.read_text(errors="replace").splitlines()
                ):
                    ended.add(index)
        return len(ended) == TASKS.get(submission.kind, 1)

    def _record_problem(self, query: Query, problem: str, result: CommandResult) -> None:
        """Count a wrong response. Only the first of each kind is stored, which is enough for debugging."""
        key = f"{query.command}: {problem}"
        submission = query.submission
        self.counts[f"WRONG {key}"] += 1
        output = " ".join(f"{result.err} {result.out[:200]}".split())[-300:]
        trace(f"wrong answer: {key}: {submission.id} of {submission.node} at {query.via_node}: {output}")
        self._wrong.setdefault(
            key,
            f"{submission.kind} {submission.id} of {submission.node}, asked at {query.via_node}: exit code "
            f"{result.code}, {output!r}",
        )

    def differences(self) -> Iterator[str]:
        """Yield a line for each kind of wrong response, with its count and first occurrence."""
        if self._open is not None:
            stop(self._open.process)
        for key, first in self._wrong.items():
            yield f"wrong answer: {self.counts[f'WRONG {key}']} times {key}; first {first}"
