"""Compare the containers of each gang with the submitted request. A node receives only the chosen layout."""

from collections import Counter, defaultdict
from collections.abc import Iterator

import msgspec

from scheduler.model.layout import RANK_STRIDE
from scheduler.model.spec.gang import Gang
from tests.simulation.checks.model import has_succeeded
from tests.simulation.checks.registry import Evidence, Verdict, check_of, verdict, verdict_of
from tests.simulation.edges.runtime import Run


def _gangs(evidence: Evidence) -> Iterator[tuple[int, Gang, list[list[Run]]]]:
    """Yield the job ID, the request and the members of each attempt, for every gang or array element that ran."""
    for job, submission in evidence.submissions.items():
        body = submission.request.body
        if "gang" not in body:
            continue
        gang = msgspec.convert(body["gang"], Gang)
        if not gang.is_flexible and "array" not in body and evidence.runs_of[job]:
            yield job, gang, _joint_starts(evidence.runs_of[job])
            continue
        elements = defaultdict(lambda: defaultdict(list))
        for run in evidence.runs_of[job]:
            element = run.index % RANK_STRIDE if "array" in body else 0
            elements[element][run.attempt].append(run)
        for attempts in elements.values():
            yield job, gang, [attempts[number] for number in sorted(attempts)]


def _joint_starts(runs: list[Run]) -> list[list[Run]]:
    """Group a fixed gang's runs. Their attempt numbers differ if a member has replaced a node that refused it."""
    attempts = [[]]
    for run in sorted(runs, key=lambda run: run.started_unix_s):
        nodes = run.allocation.gang_nodes
        if any(member.index == run.index or member.allocation.gang_nodes != nodes for member in attempts[-1]):
            attempts.append([])
        attempts[-1].append(run)
    return attempts


def _layout_errors(evidence: Evidence, gang: Gang, members: list[Run]) -> Iterator[str]:
    tasks = Counter()
    gpus = 0
    for run in members:
        request = run.allocation.spec.request
        tasks[run.host] += request.cpu_milli / gang.per_task.cpu_milli if gang.per_task else 1
        gpus += request.get("gpu")
    if not gang.nodes <= len(tasks) <= (gang.nodes_max or gang.nodes) or not tasks.keys() >= set(gang.including):
        yield f"has the nodes {sorted(tasks)}"
    if len({evidence.labels(node).get(gang.within) for node in tasks}) > gang.domains_max:
        yield f"violates --within on {sorted(tasks)}"
    total = gang.tasks or gang.gpus * gang.tasks_per_gpu or gang.tasks_per_node * len(tasks)
    most = gang.tasks_per_node_max or total
    if tasks.total() != total or not all(gang.tasks_per_node <= count <= most for count in tasks.values()):
        yield f"has the task counts {dict(tasks)}"
    if gpus != gang.gpus:
        yield f"has {gpus} GPUs"
    if gang.is_flexible:
        for run in members:
            received = dict(zip(run.allocation.gang_nodes, run.allocation.gang_tasks, strict=True))
            if received != tasks:
                yield f"has the task counts {dict(tasks)}, but {run.name} received {received}"


@check_of("layouts")
def layouts_satisfy_their_requests(evidence: Evidence) -> Iterator[Verdict]:
    for _, gang, attempts in _gangs(evidence):
        for members in attempts:
            unix_s = members[0].started_unix_s
            # A fault can interrupt the start of an attempt.
            if members is attempts[-1] or evidence.is_calm(unix_s, unix_s + 1):
                yield verdict_of(_layout_errors(evidence, gang, members), unix_s, f"the gang of {members[0].name}")


@check_of("layouts")
def every_gang_finishes(evidence: Evidence) -> Iterator[Verdict]:
    may_lose_members = bool(evidence.history.faults_between() - {"agent crash"})
    started = Counter()
    for job, _, attempts in _gangs(evidence):
        started[job] += 1
        successes = [has_succeeded(run) for run in attempts[-1]]
        if may_lose_members:
            has_finished = any(successes)  # A gang with a finished member does not restart.
        else:
            has_finished = all(successes) and len(attempts) == 1
        yield verdict(has_finished, attempts[-1][0].started_unix_s, f"job {job} has the attempts {attempts}")
    for job, submission in evidence.submissions.items():
        body = submission.request.body
        if "gang" in body:
            indices = body.get("array", "0-0").partition("%")[0]
            first, last = map(int, indices.split("-"))
            text = f"job {job} started {started[job]} of the gangs {indices}"
            yield verdict(started[job] == last - first + 1, submission.sent_unix_s, text)
