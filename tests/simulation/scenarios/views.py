"""Read everything that the API shows, and compare it with the containers that the hosts really run."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from node.agent.data_directory import DataDirectory
from node.containers.allocations.work_directories import FILLED
from scheduler.model.layout import RANK_STRIDE
from tests.simulation.cluster import Cluster

COLLECTIONS = ("jobs", "nodes", "settings", "services", "schedules", "secrets", "suspensions", "volumes", "sites")
VOLATILE_FIELDS = {
    "reason", "why", "doing", "used", "peak", "leader", "keeper", "next_unix_s", "frozen_s", "idle_for_s", "used_bytes",
    "revision", "used_by", "headroom", "monitoring", "update_failure",
}  # fmt: skip
"""Measurements, roles and descriptions of progress, which a restart may change."""


async def read_views(cluster: Cluster, node: str) -> dict[str, Any]:
    """Return the documents of all collections and jobs, by path."""
    views = {}

    async def read(path: str) -> None:
        response = await cluster.request(node, "GET", f"/v1/{path}")
        assert response.is_success, f"GET /v1/{path} at {node}: {response.text}"
        views[path] = response.json()

    for collection in COLLECTIONS:
        await read(collection)
    for job in views["jobs"]:
        await read(f"jobs/{job['id']}")
        if job["state"] == "pending":
            await read(f"jobs/{job['id']}/explain")
            views[f"reasons/{job['id']}"] = bool(views.pop(f"jobs/{job['id']}/explain")["summary"])
    return views


def stable_values(document: Any, path: str = "/v1") -> Iterator[tuple[str, object]]:
    """Yield each value that must survive a restart, with its path."""
    if isinstance(document, dict | list):
        for key, value in document.items() if isinstance(document, dict) else enumerate(document):
            if key not in VOLATILE_FIELDS:
                yield from stable_values(value, f"{path}/{key}")
    else:
        yield path, document


def _array_members(job: dict[str, Any], task: dict[str, Any]) -> Iterator[tuple[int, str]]:
    """Yield the index and node of each member of an array's gang. The API lists only rank 0 as a task."""
    if not job["asked"].get("array"):
        return
    has_shared_containers = "per_task" in (job["asked"].get("flexible") or {})
    for share in task.get("layout") or ():
        for offset in range(1 if has_shared_containers else share["tasks"]):
            yield share["index"] + offset * RANK_STRIDE, share["node"]


def view_errors(cluster: Cluster, views: dict[str, Any]) -> Iterator[str]:
    """Judge the views of a quiet cluster whose hosts are all reachable."""
    running = [run for run in cluster.runs() if run.ended_unix_s is None]
    real = {(run.job, run.index, run.attempt, run.host) for run in running}
    reported = set()
    for job in views["jobs"]:
        document = views[f"jobs/{job['id']}"]
        for task in document["tasks"]:
            if task["state"] == "running":
                reported.add((job["id"], task["index"], task["attempt"], task["node"]))
                members = _array_members(document, task)
                reported.update((job["id"], index, task["attempt"], node) for index, node in members)
        if (job["state"], job["tasks"]) != (document["state"], document["counts"]):
            yield f"the list has {job}, but the job is {document}"
        if job["state"] == "pending" and not views[f"reasons/{job['id']}"]:
            yield f"job {job['id']} is pending without a reason"
    if real != reported:
        yield f"only the hosts run {real - reported}, and only the API reports {reported - real}"
    counts = Counter(run.host for run in running)
    for node in views["nodes"]:
        name = node["name"]
        if node["state"] != "alive":
            yield f"{name} is {node['state']}"
        elif not node["containers"] == counts[name] == len(cluster.hosts[name].containers):
            yield f"{name} reports {node['containers']} containers, but runs {counts[name]}"
        elif not counts[name] and any(node["committed"].values()):
            yield f"the idle node {name} has committed {node['committed']}"
    for name, host in cluster.hosts.items():
        directories = {path.name.removesuffix(FILLED) for path in DataDirectory(host.data_dir).work.glob("[0-9]*")}
        if leftovers := directories - set(host.containers):
            yield f"{name} still has the work directories {sorted(leftovers)}"
