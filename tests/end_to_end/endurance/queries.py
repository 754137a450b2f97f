"""What users ask while all else happens, mostly of jobs whose homes are away, and what is wrong in the answers (no test
module).

An answer may tell what is known, or that the home does not answer. It may never say that a job is not there whose id a
client was given, nor that it has ended otherwise than it has, nor leave it out of a list without naming its home.
"""

from __future__ import annotations

import json
import random
import re
import subprocess
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from node.lab import status
from tests.end_to_end.command_line import Ran, stop
from tests.end_to_end.endurance.load import Load, Submission
from tests.upgrade.mixed_lab import MixedLab

EVERY_S = 4.0
ANSWER_S_MAX = 75.0
RECENT = 60
"""Of so many newest jobs most have not ended."""
TASKS = {"array": 5, "crowd": 4, "greedy": 3, "gang": 2}
"""One for others."""
MAY_FAIL = ("service", "once", "greedy", "gang")
ENDS = {"succeeded": True, "failed": False, "cancelled": False, "lost": False}
SLURM_ENDS = {"COMPLETED": True, "FAILED": False, "CANCELLED": False, "NODE_FAIL": False, "TIMEOUT": False}
DENIAL = re.compile(r"no job \d|no such job|unknown job|invalid job id", re.IGNORECASE)
AWAY = re.compile(r"it alone knows|can't be reached|no answer|does not answer|unable to contact|is away", re.IGNORECASE)
UNKNOWN = 999_999_001
"""An id that no job gets."""


@dataclass
class Question:
    """One that is being asked. `ended`: the job had, when it was."""

    way: str
    about: Submission
    asked: str
    process: subprocess.Popen[str]
    since_s: float
    ended: bool

    def is_answered(self) -> bool:
        """Whether the command has ended. What it has written by now is read: a full pipe would keep it from its end."""
        try:
            self.process.communicate(timeout=0.01)
        except subprocess.TimeoutExpired:
            return False
        return True


class Questions:
    """Of one lab, one at a time."""

    def __init__(self, lab: MixedLab, load: Load, slurm: Path, chance: random.Random) -> None:
        """`slurm`: the folder of its commands, if there are any."""
        self._lab = lab
        self._load = load
        self._chance = chance
        self._squeue = slurm / "squeue"
        self._ways = ["job", "jobs", "wait", "explain", *(["squeue"] if self._squeue.exists() else [])]
        self._next_s = 0.0
        self._open: Question | None = None
        self._denial_code = lab.fofoca("job", UNKNOWN).code
        self._wrong: dict[str, str] = {}
        self.counts: Counter[str] = Counter()

    def __str__(self) -> str:
        asked = ", ".join(f"{count} {way}" for way, count in sorted(self.counts.items())) or "nothing"
        return f"asked {asked}, {len(self._wrong)} kinds of wrong answers"

    def step(self, now: float, away: Collection[str]) -> None:
        """Read an answer that has come, and ask anew now and then; `away`: nodes that something befalls."""
        if self._open is not None:
            if not self._open.is_answered() and now < self._open.since_s + ANSWER_S_MAX:
                return
            self._read(self._open)
            self._open = None
        if now < self._next_s:
            return
        self._next_s = now + self._chance.expovariate(1 / EVERY_S)
        there = [name for name in sorted(self._lab.present) if status.agent_pid(self._lab.node(name))]
        known = [each for each in self._load.submissions[-RECENT:] if not each.excused and not each.again]
        known = [each for each in known if each.node in away] or known
        if there and known:
            self._ask(self._chance.choice(known), self._chance.choice(there), now)

    def _ask(self, about: Submission, asked: str, now: float) -> None:
        way = self._chance.choice(self._ways)
        self.counts[f"{way}{' of a home in trouble' * (not status.agent_pid(self._lab.node(about.node)))}"] += 1
        at = ("--node-api", self._lab.url(asked))
        words: dict[str, tuple[object, ...]] = {
            "job": ("job", about.id, "--json", *at),
            "jobs": ("jobs", "--name", about.kind, "--json", *at),
            "wait": ("wait", about.id, "--timeout", "2s", *at),
            "explain": ("explain", about.id, *at),
            "squeue": (
                *("lab", "exec", asked, "--", "env", f"FOFOCA_API={self._lab.url(asked)}"),
                *(self._squeue, "-h", "-t", "all", "-j", about.id, "-o", "%T"),
            ),
        }
        process = self._lab.fofoca.start(*words[way])
        self._open = Question(way, about, asked, process, now, self._has_ended(about))

    def _read(self, question: Question) -> None:
        if question.process.poll() is None:
            stop(question.process)
            self._note(question, "goes on, though a silent node is given up after a minute", Ran(-1, "", ""))
            return
        out, err = question.process.communicate()
        ran = Ran(question.process.returncode, out, err)
        if not question.about.excused and not question.about.again:
            for trouble in self._troubles(question, ran):
                self._note(question, trouble, ran)

    def _troubles(self, question: Question, ran: Ran) -> Iterator[str]:
        one, way = question.about, question.way
        if "Traceback" in ran.err or "unexpected error" in ran.err:
            yield "is answered by an error of the program"
        if DENIAL.search(ran.err + ran.out) and not (way == "squeue" and self._has_ended(one)):
            yield "is said not to exist"
        elif way != "squeue" and ran.code == self._denial_code and AWAY.search(ran.err):
            yield "has the exit code of a job that does not exist, because its home is away"
        state = self._state(question, ran)
        if state is None and way == "jobs" and ran.code == 0 and one.node not in ran.err:
            yield "is left out of a list, whose reader is not told"
        ends = ENDS | SLURM_ENDS
        if state in ends and (ends[state] and not self._has_ended(one)):
            yield f"is said to be {state}, and has not ended"
        if state in ends and not ends[state] and one.kind not in MAY_FAIL:
            yield f"is said to be {state}, and nobody ended it"

    def _state(self, question: Question, ran: Ran) -> str | None:
        """Return what an answer says of the job; None if nothing."""
        if question.way == "wait":
            return {0: "succeeded", 1: "failed"}.get(ran.code)
        if question.way == "squeue":
            told_of_tasks = set(ran.out.split())  # a line for each of an array's
            return told_of_tasks.pop() if len(told_of_tasks) == 1 else None
        with suppress(ValueError, KeyError, TypeError):
            told = json.loads(ran.out)
            if question.way == "job":
                return str(told["state"])
            return next((str(each["state"]) for each in told if each["id"] == question.about.id), None)
        return None

    def _has_ended(self, one: Submission) -> bool:
        """By what its tasks wrote themselves."""
        ended = set()
        for index in range(TASKS.get(one.kind, 1)):
            for path in (folder / f"{one.id}.{index}" for folder in self._load.written):
                if path.exists() and any(
                    line.startswith("end ") for line in path.read_text(errors="replace").splitlines()
                ):
                    ended.add(index)
        return len(ended) == TASKS.get(one.kind, 1)

    def _note(self, question: Question, trouble: str, ran: Ran) -> None:
        """One line for each kind of trouble: the first, with how often it came is enough to look for it."""
        key = f"{question.way}: {trouble}"
        one = question.about
        self.counts[f"WRONG {key}"] += 1
        said = " ".join(f"{ran.err} {ran.out[:200]}".split())[-300:]
        self._wrong.setdefault(
            key, f"{one.kind} {one.id} of {one.node}, asked at {question.asked}: exit code {ran.code}, {said!r}"
        )

    def differences(self) -> Iterator[str]:
        """Return a line for each kind of wrong answer, with the first of its kind."""
        if self._open is not None:
            stop(self._open.process)
        for key, first in self._wrong.items():
            yield f"wrong answer: {self.counts[f'WRONG {key}']} times {key}; first {first}"
