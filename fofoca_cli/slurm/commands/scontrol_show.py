"""scontrol show: print the details of jobs, steps, nodes, partitions and other entities."""

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from fofoca.api import QueryValue
from fofoca.documents import LicenceDocument
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import JobRow
from fofoca_cli.slurm.options.job_selection import ResolvedIds, by_job, matches_selector, narrowed
from fofoca_cli.slurm.output import show as entries
from fofoca_cli.slurm.output.nodes import partitions, with_reservations
from fofoca_cli.slurm.own_job import parse_current_job
from fofoca_cli.slurm.step_fetcher import StepFetcher
from node.base.errors import InvalidValue
from node.base.notation.host_lists import compress_hosts, expand_hosts, hosts_in_order
lazy from fofoca_cli.slurm.output import node_documents
lazy from fofoca_cli.slurm.output.accounting import running_steps
lazy from fofoca_cli.slurm.output.configuration import configuration
lazy from fofoca_cli.slurm.output.documents import document, jobs_document

KINDS = {
    "hostnames hostname": "hostnames", "hostlist": "hostlist", "hostlistsorted": "hostlistsorted",
    "configuration config": "config",
    "jobs job jobid": "job", "steps step stepid": "step", "nodes node nodename": "node",
    "partitions partition partitionname": "partition", "reservations reservation reservationname": "reservation",
    "licenses license": "license", "daemons": "daemons", "topology": "topology", "federation": "federation",
}  # fmt: skip
"""The entities that can be shown, by their accepted names. Prefixes are accepted too."""


def show(words: Sequence[str], *, one_line: bool, as_json: bool, details: bool = False) -> int:
    entity, _, value = (words[0] if words else "").partition("=")
    if not value and len(words) > 1:
        _, _, assigned_value = words[1].partition("=")
        value = assigned_value or words[1]
    entity = entity.lower()
    kind = next((name for names, name in KINDS.items() if entity in names.split()), "")
    if not kind and len(entity) > 2:
        kind = next((name for names, name in KINDS.items() if names.startswith(entity)), "")
    if kind == "federation":  # Slurm also prints nothing for a cluster outside a federation.
        return 0
    if kind in _PLAIN:
        print(_PLAIN[kind](value))
        return 0
    if kind in ("job", "step"):
        return _show_jobs(kind, value, one_line, as_json, details)
    if kind:
        return _show_others(kind, value, one_line, as_json)
    print(f"invalid entity:{entity} for keyword:show", file=sys.stderr)
    return 1


def _config(_: str) -> str:
    agent = AgentClient()
    values = configuration(agent.list_settings(), agent.list_nodes())
    return "\n".join(f"{name:<23} = {text}" for name, text in sorted(values.items()))


def _topology(wanted: str) -> str:
    """Describe the switches in the nodes' labels, or only those that have the name `wanted` or contain that node."""
    members: dict[tuple[int, str], list[str]] = {}
    children: dict[tuple[int, str], set[str]] = {}
    for node in AgentClient().list_nodes():
        level = 0
        child_switch = ""
        while name := node["labels"].get(f"switch{level + 1}" if level else "switch"):
            members.setdefault((level, name), []).append(node["name"])
            children.setdefault((level, name), set()).add(child_switch)
            level += 1
            child_switch = name
    shown = []
    for (level, name), switch_nodes in sorted(members.items()):
        if wanted not in ("", name, *switch_nodes):
            continue
        line = f"SwitchName={name} Level={level} LinkSpeed=1 Nodes={compress_hosts(switch_nodes)}"
        if level:
            line += f" Switches={compress_hosts(sorted(children[level, name]))}"
        shown.append(line)
    return "\n".join(shown) or "No topology information available"


_PLAIN: Mapping[str, Callable[[str], str]] = {
    "hostnames": lambda value: "\n".join(expand_hosts(value or os.environ.get("SLURM_JOB_NODELIST", ""))),
    "hostlist": lambda value: hosts_in_order(expand_hosts(value)),
    "hostlistsorted": lambda value: compress_hosts(expand_hosts(value)),
    "config": _config,
    "daemons": lambda _: "slurmctld slurmd ",
    "topology": _topology,
}


def _with_use(agent: AgentClient, licences: Sequence[LicenceDocument]) -> list[entries.UsedLicence]:
    if not licences:
        return []
    used = {quota["quota"]: int(quota["used"]) for quota in agent.get_shares()["quotas"]}
    return [{**licence, "used": used.get(f"licence/{licence['name']}", 0)} for licence in licences]


def _show_others(kind: str, value: str, one_line: bool, as_json: bool) -> int:
    """Show nodes, partitions, reservations or licences."""
    agent = AgentClient()
    settings = agent.list_settings()
    named_settings = [setting for setting in settings if value in ("", setting["name"])]
    chosen: Sequence[object]
    if kind == "reservation":
        reservations = [setting for setting in named_settings if setting["kind"] == "reservation"]
        chosen = reservations
        shown = list(map(entries.reservation_entry, reservations))
    elif kind == "license":
        licences = _with_use(agent, [setting for setting in named_settings if setting["kind"] == "licence"])
        chosen = licences
        shown = list(map(entries.licence_entry, licences))
    else:
        nodes = with_reservations(agent.list_nodes(), settings)
        all_partitions = partitions(nodes, settings)
        names = set(expand_hosts(value))
        if kind == "partition":
            named_partitions = [partition for partition in all_partitions if value in ("", partition.name)]
            chosen = named_partitions
            shown = list(map(entries.partition_entry, named_partitions))
        else:
            named_nodes = [node for node in nodes if not names or node["name"] in names]
            chosen = named_nodes
            shown = [entries.node_entry(node, all_partitions) for node in named_nodes]
    if not as_json:
        return _print(shown, one_line, kind, value)
    converters: Mapping[str, Callable[[Any], object]] = {
        "reservation": node_documents.reservation_document,
        "license": node_documents.licence_document,
        "partition": node_documents.partition_document,
        "node": lambda node: node_documents.node_document(node, all_partitions),
    }
    documents = [converters[kind](entity) for entity in chosen]
    print(document(**{f"{kind}s": documents}))
    return 0


def _print(shown: Sequence[entries.Entry], one_line: bool, kind: str, value: str) -> int:
    if not shown and value:
        print(f"{kind.capitalize()} {value} not found", file=sys.stderr)
        return 1
    if not shown and kind == "license":
        print("No licenses configured in Slurm.")
    elif not shown:
        print(f"No {kind}s in the system")
    for entry in shown:
        print(entries.text(entry, one_line))
    return 0


def _show_jobs(kind: str, value: str, one_line: bool, as_json: bool, details: bool) -> int:
    name, _, step = value.partition(".") if kind == "step" else (value, "", "")
    try:
        job, ranges = parse_current_job(name) if name else (0, ())
    except InvalidValue:
        print("scontrol_print_job error: Invalid job id specified", file=sys.stderr)
        return 1
    query: dict[str, QueryValue] = {"ids": job, "reruns": 1} if job else {"active_since": int(time.time() - 300)}
    agent = AgentClient()
    jobs = agent.jobs(tasks="all", **query)
    agent.add_expected_starts(jobs)
    shown = [line for listed in jobs for line in lines(listed)]
    if job:  # Clients read the first entry, so the latest run comes first.
        selectors = ResolvedIds(jobs).all_runs((job, ranges))[::-1]
        shown = [line for selector in selectors for line in shown if matches_selector(line, *selector)]
        selectors_by_job = by_job(selectors)
        shown = [narrowed(line, selectors_by_job) for line in shown]
    if not shown and job:
        print("slurm_load_jobs error: Invalid job id specified", file=sys.stderr)
        return 1
    if kind == "step":
        shown = [line for line in _steps(agent, shown) if step in ("", str(line.job["id"]).partition(".")[2])]
    if as_json:
        if kind == "step":
            print(document(steps=[_step_document(line) for line in shown]))
        else:
            print(jobs_document(shown))
        return 0
    if kind == "step":
        return _print(list(map(entries.step_entry, shown)), one_line, kind, value="")
    return _print([entries.job_entry(line, details=details) for line in shown], one_line, kind, value="")


def _steps(agent: AgentClient, running: Sequence[JobRow]) -> Iterator[JobRow]:
    steps_of = StepFetcher(agent)
    for line in running:
        if line.state == "RUNNING":
            yield from running_steps(line, steps_of)


def _step_document(line: JobRow) -> dict[str, Any]:
    return {
        "step": {"id": str(line.job["id"]), "name": line.name},
        "state": [line.state],
        "nodes": {"range": line.node_list, "count": line.node_count},
        "tasks": {"count": line.tasks},
        "CPU": {"requested_count": line.cpus},
    }
