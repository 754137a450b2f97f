"""Shell completion for the names of jobs, nodes, images, services and other cluster objects.

If no agent responds in time, there are no completions. An error is never printed.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import click
from click.shell_completion import CompletionItem

from node.base.errors import ClientError
lazy from fofoca.documents import JobSummaryDocument
lazy from fofoca.transport.agents import Agents, ApiResponse
lazy from fofoca_cli.support import connect
lazy from fofoca_cli.support.exit_codes import CommandError

SHOWN_MAX = 200
REQUEST_TIMEOUT_S = 2.0


def _fetch[Decoded](request: Callable[[Agents], ApiResponse[Decoded]]) -> Decoded | None:
    with suppress(ClientError, CommandError, ValueError):
        return request(connect.agents()).json()
    return None


def jobs(prefix: str, states: str | None = None) -> list[CompletionItem]:
    """Return the newest jobs whose ID starts with `prefix`, with their names and states. `states` filters them."""
    if prefix and not prefix.isdigit():
        return []
    found = None
    if prefix:
        query: dict[str, Any] = {"id_prefix": prefix, "reverse": 1, "count": SHOWN_MAX, "cache": "renew"}
        found = _fetch(lambda agents: agents.search_jobs(**query, state=states, read_timeout_s=REQUEST_TIMEOUT_S))
    listed = found["jobs"] if found else _newest_jobs(states)
    return complete(lambda: [(str(job["id"]), f"{job['name']}, {job['state']}") for job in listed], prefix)


def _newest_jobs(states: str | None) -> Sequence[JobSummaryDocument]:
    newest = _fetch(
        lambda agents: agents.list_jobs(state=states, order="newest", limit=SHOWN_MAX, read_timeout_s=REQUEST_TIMEOUT_S)
    )
    return newest or ()


def partitions() -> Iterable[tuple[str, str]]:
    listed = _fetch(lambda agents: agents.list_settings(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(setting["name"], "") for setting in listed or () if setting["kind"] == "partition"]


def nodes() -> Iterable[tuple[str, str]]:
    listed = _fetch(lambda agents: agents.list_nodes(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(node["name"], node["state"]) for node in listed or ()]


def images() -> Iterable[tuple[str, str]]:
    listed = _fetch(lambda agents: agents.list_images(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(f"{image['name']}:{image['tag']}", "") for image in listed or ()]


def services() -> Iterable[tuple[str, str]]:
    listed = _fetch(lambda agents: agents.list_services(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(service["name"], service["state"]) for service in listed or ()]


def schedules() -> Iterable[tuple[str, str]]:
    """Return (name, time expression) for each schedule."""
    listed = _fetch(lambda agents: agents.list_schedules(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(schedule["name"], schedule["every"]) for schedule in listed or ()]


def settings() -> Iterable[tuple[str, str]]:
    listed = _fetch(lambda agents: agents.list_settings(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(f"{setting['kind']}/{setting['name']}", "") for setting in listed or ()]


def tokens() -> Iterable[tuple[str, str]]:
    listed = _fetch(lambda agents: agents.list_tokens(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(token["id"], f"{token['name']}, {token['role']}") for token in listed or ()]


def keys() -> Iterable[tuple[str, str]]:
    response = _fetch(lambda agents: agents.get_keys(read_timeout_s=REQUEST_TIMEOUT_S))
    if not response:
        return []
    ids = dict.fromkeys(key for node in response["nodes"] for key in node["ids"])
    return [(key, "") for key in ids]


def sites() -> Iterable[tuple[str, str]]:
    listed = _fetch(lambda agents: agents.list_sites(read_timeout_s=REQUEST_TIMEOUT_S))
    return [(site["key"], site["phase"]) for site in listed or ()]


def complete(candidates: Callable[[], Iterable[tuple[str, str]]], incomplete: str) -> list[CompletionItem]:
    """Return the candidates that start with `incomplete`."""
    return [CompletionItem(name, help=text or None) for name, text in candidates() if name.startswith(incomplete)]


class Name(click.ParamType[str]):
    """A string parameter type that completes names from the cluster."""

    name = "text"

    def __init__(self, candidates: Callable[[], Iterable[tuple[str, str]]]) -> None:
        self._candidates = candidates

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return str(value)

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return complete(self._candidates, incomplete)


class JobOrName(Name):
    """Like `Name`, but also completes job IDs."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        return [*jobs(incomplete), *super().shell_complete(ctx, param, incomplete)]


TASK = JobOrName(list)
TASK_OR_SERVICE = JobOrName(services)
EVENT_SUBJECT = JobOrName(lambda: [*nodes(), *services()])
"""Any subject of an event: a job, a node or a service."""
NODE = Name(nodes)
PARTITION = Name(partitions)
IMAGE = Name(images)
SERVICE = Name(services)
SCHEDULE = Name(schedules)
SETTING = Name(settings)
TOKEN = Name(tokens)
KEY = Name(keys)
SITE = Name(sites)
