"""`fofoca events`: shows and follows what happens in the cluster."""

from __future__ import annotations

import json
import sys
import time
from collections import deque
from collections.abc import Iterator
from typing import Any

import click

from node.base.client.api_client import Agents, lines_of
from node.base.errors import AgentUnreachable
from node.base.notation.task_ranges import parse_job
from node.base.notation.timestamps import parse_since
from node.base.plain_text import printable
from node.cli import connect
from node.cli.names import ABOUT

Query = dict[str, Any]

PAGE = 1_000
COUNT = 50
SILENCE_S = 60.0
"""A followed node sends something more often than this."""
RETRY_S = 1.0
RETRIES_MAX = 30


@click.command()
@click.argument("about", type=ABOUT, metavar="[JOB|NODE|SERVICE]", required=False)
@click.option("--follow", "-f", is_flag=True, help="Stream new events until interrupted.")
@click.option("--since", metavar="WHEN", help="Show events since this time: 1h (ago), 16:30 or 2027-01-31T16:30.")
@click.option("--kind", "-k", metavar="KIND", help="Show only these comma-separated kinds, such as task.ended,node.")
@click.option(
    "--limit",
    "-n",
    type=click.IntRange(1, 10_000),
    help="Show only the last N events. [default: 50, or all with --since]",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON, one event per line.")
@connect.asks_node
def events(
    about: str | None,
    follow: bool,
    since: str | None,
    kind: str | None,
    limit: int | None,
    as_json: bool,
) -> None:
    """Say what happened in the cluster, when and why, or to one job, node or service: what was submitted, placed,
    started, restarted and ended, which nodes were lost and came back, and users' changes.

    Users see what happened to their jobs, operators everything. Nodes remember it for a week (`events.keep_s`).
    """
    agents = connect.agents()
    wanted: Query = {"kind": kind, **_about(agents, about)}
    if since is not None:
        wanted["since"] = parse_since(since, time.time())
    past, after = _past(agents, wanted, limit or (None if since else COUNT))
    for event in past:
        _print(event, as_json=as_json)
    if follow:
        sys.stdout.flush()  # past events are useful before the next one comes
        for event in _future(agents, wanted, after):
            _print(event, as_json=as_json)
            sys.stdout.flush()
    elif about is not None and not past:
        print(f"fofoca: No events found for {about}.", file=sys.stderr)


def _about(agents: Agents, about: str | None) -> dict[str, str | int]:
    """Return the query for a job, a node or a service, as told by its name."""
    if about is None:
        return {}
    if about[:1].isdigit() and about.isdigit():
        return {"job": parse_job(about)[0]}
    nodes = {node["name"] for node in agents.get("/v1/nodes").json()}
    return {"node" if about in nodes else "service": about}


def _past(agents: Agents, wanted: Query, limit: int | None) -> tuple[list[dict[str, Any]], str]:
    """Return the last events so far, and the cursor behind them."""
    newest: deque[dict[str, Any]] = deque(maxlen=limit)
    after, missing = None, ""
    while True:
        size = PAGE if "since" in wanted else limit
        answer = agents.get("/v1/events", **wanted, after=after, limit=size)
        page = answer.json()
        after = str(answer.headers["x-next-after"])
        newest += page
        missing = answer.missing or missing
        if "since" not in wanted or len(page) < PAGE:
            break
    if missing:
        print(
            f"fofoca: Events from {missing} are missing: there was no response, or the events are unreadable.",
            file=sys.stderr,
        )
    return list(newest), after


def _future(agents: Agents, wanted: Query, after: str) -> Iterator[dict[str, Any]]:
    """Yield new events. If a node is lost, another one is asked."""
    failures = 0
    while True:
        try:
            for line in lines_of(agents.get_stream("/v1/events", SILENCE_S, follow=1, after=after, **wanted)):
                failures = 0
                name, _, value = line.partition(": ")
                if name == "id":
                    behind = value
                elif name == "data":
                    yield json.loads(value)
                    after = behind
        except AgentUnreachable:
            failures += 1
            if failures > RETRIES_MAX:
                raise
        time.sleep(RETRY_S)


def _print(event: dict[str, Any], *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(event))
        return
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event["unix_s"]))
    by = f" (by {event['by']})" if event.get("by") and event["by"] not in event["text"] else ""
    over = f"; job {event['state']}" if event.get("state") and event.get("tasks") not in (None, "0") else ""
    print(f"{when}  {_subject(event):<14}  {printable(event['text'])}{by}{over}")


def _subject(event: dict[str, Any]) -> str:
    """Return what an event is about: `1001`, `1001.0-24`, `n2`."""
    if "job" in event:
        tasks = event.get("tasks", "")
        tasks = tasks if len(tasks) <= 20 else f"{tasks[:17]}..."
        return f"{event['job']}.{tasks}" if tasks else str(event["job"])
    return str(event.get("node") or event.get("service") or event["kind"].partition(".")[0])
