"""Runs one job at a time of those with the same owner and name, over all homes (Slurm's `--dependency=singleton`).

A job waits for every unfinished job of its owner and name that came before it, or that has been let go already. The
jobs of a home wait in a line, and only the first one asks the other homes. A question also announces its job, so of two
that ask at once the later one waits (Ricart and Agrawala, CACM 1981, ordered by submission). A home that named a job to
wait for is asked again until that has ended. Homes out of reach are not waited for, so one job may run on each side of
a partition. Nothing is stored: after a restart the homes are asked anew.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice

from sortedcontainers import SortedList

from scheduler.core.effects import Effects
from scheduler.home.jobs import Job
from scheduler.model.job import PendingReason
from scheduler.model.messages import SingletonAnswer, SingletonQuery
from scheduler.settings.shared import Part, Shared

Name = tuple[str, str]
Order = tuple[float, int]


class Singletons(Part):
    """This home's jobs by owner and name: those that wait in line, and the others, which are waited for; and what other
    homes answered the first in line."""

    def __init__(self, shared: Shared, jobs: Mapping[int, Job]) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._names: dict[Name, dict[int, None]] = {}
        self._lines: dict[Name, SortedList[Order]] = {}
        self._answers: dict[int, dict[str, int]] = {}
        self._let_go: dict[int, None] = {}

    def enter(self, fx: Effects, job: Job) -> None:
        if job.finished:
            return
        name = _name(job)
        if not job.spec.queueing.singleton or _begun(job):
            self._names.setdefault(name, {})[job.id] = None
        else:
            line = self._lines.setdefault(name, SortedList())
            line.add(_order(job))
            if line[0] == _order(job):
                if len(line) > 1:
                    self._answers.pop(line[1][1], None)
                self._ask(fx, name)
            self._timers.set_if_unset(("singletons", None), fx.now + self._config.follow_interval_s)

    def leave(self, fx: Effects, job: Job) -> None:
        """A job has ended: the next of its name may be looked at."""
        name, names = _name(job), self._names.get(_name(job), {})
        names.pop(job.id, None)
        line = self._lines.get(name)
        if line is not None:
            place = line.bisect_left(_order(job))
            self._out_of_line(name, job)
            # The next job in line named this one as the job it waits for.
            for order in {*line[place : place + 1], *line[:1]}:
                self._timers.set(("eligibility", order[1]), fx.now)
            self._ask(fx, name)
        self._let_go.pop(job.id, None)
        if not names:
            self._names.pop(name, None)

    def pending_reasons(self, job: Job) -> Iterator[PendingReason]:
        """Yield what keeps a singleton waiting; nothing lets it go for good."""
        name, order = _name(job), _order(job)
        line = self._lines.get(name, ())
        if order not in line:
            return
        place = self._lines[name].index(order)
        homes = self._others()
        answers = self._answers.get(job.id, {})
        rivals = [line[place - 1][1] if place else self._rival(name, order, job.id)]
        rivals += [answers.get(home, 0) for home in homes]
        rival = next((each for each in rivals if each), 0)
        silent = [home for home in homes if home not in answers]
        if rival:
            yield PendingReason("dependency", f"waiting for job {rival}, which has the same name (singleton)")
        elif silent:
            yield PendingReason("dependency", f"checking {', '.join(silent)} for jobs with the same name (singleton)")
        else:
            self._let_go[job.id] = None
            self._names.setdefault(name, {})[job.id] = None
            self._out_of_line(name, job)

    def on_singleton_query(self, fx: Effects, home: str, query: SingletonQuery) -> list[Job]:
        """Answer; return the job here that has to wait for the asking one: the first in line, and so all behind it."""
        name, order = (query.owner, query.name), (query.submitted_unix_s, query.job)
        fx.send(home, SingletonAnswer(query.job, self._rival(name, order, query.job)))
        line = self._lines.get(name)
        if not line or line[0] <= order:
            return []
        self._answers.setdefault(line[0][1], {})[home] = query.job
        return [self._jobs[line[0][1]]]

    def on_singleton_answer(self, fx: Effects, home: str, answer: SingletonAnswer) -> Job | None:
        answers = self._answers.get(answer.job)
        if answers is None:
            return None
        if answers.get(home) and not answer.rival:  # others may have begun some while it waited for that one
            answers.clear()
            self._ask(fx, _name(self._jobs[answer.job]))
        answers[home] = answer.rival
        return self._jobs[answer.job]

    def on_up(self, home: str) -> None:
        """A home is back: it may have begun jobs meanwhile."""
        for answers in self._answers.values():
            answers.pop(home, None)

    def on_timer(self, fx: Effects) -> list[Job]:
        """Ask again for the first ones in line, some at a time; return them, as homes may be out of reach by now."""
        names = list(islice(self._lines, self._config.window))
        for name in names:
            self._lines[name] = self._lines.pop(name)
            self._ask(fx, name)
        if self._lines:
            self._timers.set(("singletons", None), fx.now + self._config.follow_interval_s)
        return [self._jobs[self._lines[name][0][1]] for name in names]

    def _out_of_line(self, name: Name, job: Job) -> None:
        self._answers.pop(job.id, None)
        line = self._lines[name]
        line.discard(_order(job))
        if not line:
            del self._lines[name]

    def _rival(self, name: Name, order: Order, job_id: int) -> int:
        """Return an unfinished job of this name that the one of this order has to wait for, 0 if there is none."""
        line = self._lines.get(name)
        if line and line[0] < order:
            return int(line[0][1])
        for other in self._names.get(name, ()):
            job = self._jobs[other]
            if other != job_id and (_order(job) < order or _begun(job) or other in self._let_go):
                return other
        return 0

    def _ask(self, fx: Effects, name: Name) -> None:
        """Ask the homes that did not answer or named a rival, for the first job in line, unless it waits for one of
        this home.
        """
        line = self._lines.get(name)
        if not line or self._rival(name, line[0], line[0][1]):
            return
        job = self._jobs[line[0][1]]
        answers = self._answers.setdefault(job.id, {})
        for home in self._others():
            if answers.get(home, job.id):
                fx.send(home, SingletonQuery(job.id, job.record.owner, job.spec.name, job.record.submitted_unix_s))

    def _others(self) -> list[str]:
        return [node.name for node in self._view.nodes() if node.alive and node.name != self._me]


def _name(job: Job) -> Name:
    return job.record.owner, job.spec.name


def _order(job: Job) -> Order:
    return job.record.submitted_unix_s, job.id


def _begun(job: Job) -> bool:
    return bool(job.live) or job.begun_s is not None
