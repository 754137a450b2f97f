"""`fofoca events`: show or follow cluster events."""

import json
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import click

from fofoca.documents import EventDocument
from fofoca.routes import API
from fofoca.transport.agents import Agents, iter_lines
from fofoca.wholes import RunEvents
from fofoca_cli import output
from fofoca_cli.arguments import job_unless_service
from fofoca_cli.names import EVENT_SUBJECT
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.waiting import UNAVAILABLE
from fofoca_cli.wholes import checked, this_run_option
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.notation.task_ranges import parse_job
from node.base.notation.timestamps import parse_since
from node.base.plain_text import printable

Query = dict[str, Any]

PAGE_SIZE = 1_000
DEFAULT_LIMIT = 50
READ_TIMEOUT_S = 60.0
"""The read timeout of an event stream. A node always sends data more often than this."""
RETRY_S = 1.0
RETRIES_MAX = 30


@click.command()
@click.argument("about", type=EVENT_SUBJECT, metavar="[JOB|NODE|SERVICE]", required=False)
@click.option("--follow", "-f", is_flag=True, help="Stream new events until interrupted.")
@click.option("--since", metavar="WHEN", help="Show events since this time: 1h (ago), 16:30 or 2027-01-31T16:30.")
@click.option("--kind", "-k", metavar="KIND", help="Show only these comma-separated kinds, such as task.ended,node.")
@click.option(
    "--limit",
    "-n",
    type=click.IntRange(1, 10_000),
    help="Show only the last N events. [default: 50, or all with --since]",
)
@this_run_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON, one event per line.")
@connect.connection_options
def events(
    about: str | None,
    follow: bool,
    since: str | None,
    kind: str | None,
    limit: int | None,
    reruns: int | None,
    as_json: bool,
) -> None:
    """Show the events of the cluster, or of one workflow, node, service or job with its reruns.

    Events record when and why jobs were submitted, placed, started, restarted and finished. They also record node
    failures, node recoveries and changes made by users.

    Users see the events of their own jobs, and operators see all events. Nodes retain events for a week
    (`events.keep_s`).
    """
    agents = connect.agents()
    filters: Query = {"kind": kind, "since": None if since is None else parse_since(since, time.time())}
    subject = _subject_filter(agents, about, reruns)
    runs = _runs_of(agents, int(subject["job"])) if reruns and "job" in subject else None
    if not limit:
        limit = None if since else DEFAULT_LIMIT

    def query(*, follows: bool) -> Query:
        return filters | (subject if runs is None else runs.query(filters["since"], follows=follows))

    past, after = _fetch_past_events(agents, query(follows=False), limit, runs)
    for event in _chronological(past):
        _print(event, as_json=as_json)
    if follow:
        sys.stdout.flush()  # show past events before waiting for new ones
        for event in _follow_events(agents, query(follows=True), after):
            if runs is not None and runs.may_be_rerun(event):
                with suppress(AgentUnreachable, ApiProblem):  # An unreachable home node accepts no reruns.
                    runs.update(agents.get_job(runs.id, count=0, reruns=1).json())
            if runs is None or event in runs:
                _print(event, as_json=as_json)
                sys.stdout.flush()
    elif about is not None and not past:
        print(f"fofoca: No events found for {about}.", file=sys.stderr)


def _chronological(events: list[EventDocument]) -> list[EventDocument]:
    """Sort events by time, because an outage delays some of them. The events of one job keep their order."""
    latest_unix_s: dict[int, float] = {}
    sort_keys = []
    for position, event in enumerate(events):
        unix_s = event["unix_s"]
        job = event.get("job")
        if job:
            unix_s = max(unix_s, latest_unix_s.get(job, 0.0))
            latest_unix_s[job] = unix_s
        sort_keys.append((unix_s, position))
    return [events[position] for _, position in sorted(sort_keys)]


def _subject_filter(agents: Agents, subject: str | None, reruns: int | None) -> dict[str, str | int]:
    """Return the query filter for a job's ID, or for the name of a node, a service or a job, in this order."""
    if subject is None:
        return {}
    if subject.isdigit():
        return {"job": parse_job(subject)[0]}
    if any(node["name"] == subject for node in agents.list_nodes().json()):
        return {"node": subject}
    # The events of a removed service, and of another user's, have only its name.
    with suppress(ApiProblem, CommandError):
        target = job_unless_service(agents, subject, only_reads=True, whole=bool(reruns))
        if isinstance(target, str) and target.isdigit():
            return {"job": int(target)}
    return {"service": subject}


def _runs_of(agents: Agents, job_id: int) -> RunEvents | None:
    """Return the filter for all runs of a job or workflow, or None if only the ID itself is known."""
    try:
        job = checked(agents.get_job(job_id, count=0, reruns=1).json(), reruns=1)
    except ApiProblem as problem:  # Events outlast a job's record, and do not need its home node.
        if problem.status == UNAVAILABLE:
            print(f"fofoca: Events of reruns and steps are missing. {printable(str(problem))}", file=sys.stderr)
        return None
    return RunEvents(job) if "runs" in job else None


def _fetch_past_events(
    agents: Agents, filters: Query, limit: int | None, runs: RunEvents | None
) -> tuple[list[EventDocument], str]:
    """Return the most recent matching events and the cursor after them."""
    newest: deque[EventDocument] = deque(maxlen=limit)
    after = None
    missing = ""
    while True:
        size = PAGE_SIZE if filters["since"] is not None else limit
        response = agents.list_events(**filters, after=after, limit=size)
        page = response.json()
        after = str(response.headers["x-next-after"])
        newest += (event for event in page if runs is None or event in runs)
        missing = response.missing or missing
        if filters["since"] is None or len(page) < PAGE_SIZE:
            break
    if missing:
        print(
            f"fofoca: Events from {missing} are missing: there was no response, or the events are unreadable.",
            file=sys.stderr,
        )
    output.note_sleeping(response)
    return list(newest), after


def _follow_events(agents: Agents, filters: Query, after: str) -> Iterator[EventDocument]:
    """Yield new events, and fail over to another node if the connection is lost."""
    failures = 0
    while True:
        try:
            chunks = agents.get_stream(API.list_events(follow=1, after=after, **filters), READ_TIMEOUT_S)
            for line in iter_lines(chunks):
                failures = 0
                name, _, value = line.partition(": ")
                if name == "id":
                    cursor = value
                elif name == "data":
                    yield json.loads(value)
                    after = cursor
        except AgentUnreachable:
            failures += 1
            if failures > RETRIES_MAX:
                raise
        time.sleep(RETRY_S)


def _print(event: EventDocument, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(event))
        return
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event["unix_s"]))
    if event.get("by") and event["by"] not in event["text"]:
        by = f" (by {event['by']})"
    else:
        by = ""
    if event.get("state") and event.get("tasks") not in (None, "0"):
        job_state = f"; job {event['state']}"
    else:
        job_state = ""
    print(f"{when}  {_subject(event):<14}  {printable(event['text'])}{by}{job_state}")


def _subject(event: EventDocument) -> str:
    """Return the subject of an event, such as `1001`, `1001.0-24` or `n2`."""
    if "job" in event:
        tasks = event.get("tasks", "")
        tasks = tasks if len(tasks) <= 20 else f"{tasks[:17]}..."
        return f"{event['job']}.{tasks}" if tasks else str(event["job"])
    return str(event.get("node") or event.get("service") or event["kind"].partition(".")[0])
