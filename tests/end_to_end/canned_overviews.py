"""The canned cluster's job search, overview, workflow and timeline."""

import random
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec

from scheduler.model.resources import Resources
from scheduler.queries.node_lanes import LANES_MAX, Bar, BarState, LaneQuery, Lanes

Document = dict[str, Any]

WORKFLOW = 19001
STEPS = (
    ("download", "succeeded", ()), ("align", "succeeded", (0,)), ("quality-control", "succeeded", (0,)),
    ("call-variants", "failed", (1,)), ("report", "cancelled", (2, 3)),
)  # fmt: skip
"""The name, state and needed steps of each step of the workflow."""
WORKLOADS = (
    ("ana", "climate-model", 1, 2400),
    ("ben", "align-reads", 2, 1100),
    ("carla", "sweep", 4, 420),
    ("dev", "train-resnet", 1, 1900),
    ("emma", "fold-protein", 2, 1500),
)
"""The owner, name, tasks per node and typical run time in seconds of the jobs on the timeline."""


def _counts(jobs: list[Document]) -> Document:
    running = [job for job in jobs if job["state"] == "running"]
    return {
        "jobs": len(jobs),
        "running": len(running),
        "waiting": sum(job["state"] == "pending" for job in jobs),
        "unschedulable": sum("unschedulable" in job for job in jobs),
        "cpu_milli": sum(job["asked"]["cpu_milli"] for job in running),
        "gpus": 0,
    }


def search(jobs: list[Document], query: dict[str, str]) -> Document:
    def matches(job: Document) -> bool:
        values = {
            "state": {job["state"], job["state"].replace("pending", "waiting")},
            "ids": {str(job["id"])},
            "waits_for": {job["waits_for"]},
            "unschedulable": {"yes" if "unschedulable" in job else "no"},
        }
        return all(values[name] & set(query[name].split(",")) for name in values.keys() & query.keys())

    selected = list(filter(matches, jobs))
    return {"total": _counts(selected), "jobs": selected[: int(query["count"])], "leader": "n1", "complete": True}


def capacity(nodes: list[Document]) -> Document:
    def balance(field: str) -> Document:
        size, requested, used = (
            sum(node[part].get(field, 0) for node in nodes) for part in ("allocatable", "committed", "used")
        )
        amounts = {"physical": size, "permitted": size, "asleep": 0, "unreachable": 0, "requested": requested}
        return amounts | {"used": used, "ratio": requested / size if size else None}

    total = {"name": "batch", "nodes": {"running": len(nodes), "asleep": 0, "unreachable": 0}, "waiting_jobs": 5}
    total |= {"cpu": balance("cpu_milli"), "memory": balance("memory_bytes"), "gpus": balance("gpus")}
    waiting = [{"reason": "resources", "lacks": "cpu", "jobs": 5, "tasks": 8, "unschedulable": 1}]
    return {"total": total, "partitions": [total], "waiting": waiting, "underusing": []}


def overview(jobs: list[Document], nodes: list[Document]) -> Document:
    partitions = []
    split = len(nodes) * 4 // 5
    for name, members in (("batch", nodes[:split]), ("long", nodes[split:])):
        available = [node for node in members if node["state"] == "alive" and node["accepting"]]
        free_milli = sum(node["allocatable"]["cpu_milli"] - node["committed"]["cpu_milli"] for node in available)
        partitions.append({
            "name": name, "default": name == "batch", "open": True,
            "nodes": len(members), "available_nodes": len(available),
            "capacity": {"cpu_milli": sum(node["allocatable"]["cpu_milli"] for node in members), "gpus": 0},
            "free": {"cpu_milli": free_milli, "gpus": 0},
            "jobs": _counts([job for job in jobs if job["partition"] == name]),
        })  # fmt: skip
    users = []
    for name, factor in (("ana", 0.31), ("ben", 0.52), ("carla", 0.74)):
        counts = _counts([job for job in jobs if job["owner"] == name])
        users.append({"name": name, "jobs": counts, "shares": [{"account": "physics", "factor": factor}]})
    waits_for = Counter(job["waits_for"] for job in jobs if job["waits_for"])
    return {"total": _counts(jobs), "waits_for": waits_for, "partitions": partitions, "users": users}


def workflow(now_unix_s: float) -> Document:
    names = [name for name, _, _ in STEPS]
    steps = []
    for job, (name, state, needs) in enumerate(STEPS, start=WORKFLOW):
        needed_names = [names[offset] for offset in needs]
        steps.append({"id": job, "name": name, "state": state, "tasks": {state: 1}, "needs": needed_names})
    return {
        "id": WORKFLOW, "workflow": "a1", "owner": "ana", "state": "failed", "submitted_unix_s": now_unix_s - 3800,
        "step_count": len(steps), "states": Counter(step["state"] for step in steps), "names": names, "steps": steps,
    }  # fmt: skip


def timeline(nodes: list[Document], now_unix_s: float, query: dict[str, str]) -> Document:
    """Return invented tasks, merged by the agent's own code."""
    matching = [node for node in nodes if query.get("node", "") in node["name"]]
    page = matching[int(query.get("first", 0)) :][:LANES_MAX]
    sizes = {node["name"]: Resources() for node in page}
    lanes = Lanes(
        LaneQuery(from_unix_s=now_unix_s - 3600, now_unix_s=now_unix_s, to_unix_s=now_unix_s + 3600, nodes=sizes)
    )
    for node in page:
        lanes.add(bar for bar in _node_bars(node, now_unix_s) if lanes.query.area(bar))
    bars = msgspec.to_builtins(lanes.bars())
    return {"now_unix_s": now_unix_s, "window_s": 3600, "total": len(matching), "nodes": list(sizes), "bars": bars}


def _node_bars(node: Document, now_unix_s: float) -> Iterator[Bar]:
    """Yield a sequence of workloads. The running one has the node's committed share, and one more is planned."""
    rng = random.Random(node["name"])
    start_s = now_unix_s - rng.uniform(3600, 4400)
    state: BarState = "succeeded"
    while state != "planned":
        owner, name, tasks, run_s = rng.choice(WORKLOADS)
        share = 1 / tasks
        if state == "running":
            state = "planned"
            owner, name, tasks, run_s = rng.choice(WORKLOADS[::3])
            share = 1
        elif start_s + run_s > now_unix_s - 60:
            state = "running"
            share *= node["overcommit"]["cpu"]
            run_s *= 1.5
        if (state == "running" and node["state"] != "alive") or (state == "planned" and not node["accepting"]):
            return
        for _ in range(tasks):
            is_past = state == "succeeded"
            yield Bar(
                node=node["name"],
                job=rng.randrange(20, 60) * 1000 + 1,
                name=name,
                owner=owner,
                state="failed" if is_past and tasks > 2 and rng.random() < 0.06 else state,
                start_unix_s=start_s,
                end_unix_s=start_s + run_s * (rng.uniform(0.8, 1) if tasks > 1 else 1),
                share=share,
            )
        start_s += run_s + 15
