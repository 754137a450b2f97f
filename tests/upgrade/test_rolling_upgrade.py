"""Upgrade a working cluster node by node, then roll one node back. Every test must pass with every mix of versions."""

from __future__ import annotations

import itertools
import os
import sys
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from node.base.errors import ApiProblem
from tests.end_to_end import gateway_client
from tests.end_to_end.command_line import CommandLine, eventually, lab_leftovers
from tests.upgrade.mixed_lab import NODES, MixedLab
from tests.upgrade.released import COMMITS, reservation
from tests.upgrade.workload import Workload

MIXTURES = {
    "one upgraded": frozenset({"n1"}),
    "two upgraded": frozenset({"n1", "n2"}),
    "all upgraded": frozenset(NODES),
    "one gone back": frozenset({"n1", "n3"}),
}
FROM_THE_FIRST = [pytest.param(COMMITS[0], nodes, id=name) for name, nodes in MIXTURES.items()]
FROM_LATER_ONES = [pytest.param(commit, frozenset({"n1", "n3"}), id=f"two from {commit[:7]}") for commit in COMMITS[1:]]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize(
        ("released_code", "work"), [*FROM_THE_FIRST, *FROM_LATER_ONES], indirect=True, scope="module"
    ),
]
SETTINGS: dict[str, dict[str, Any]] = {
    "partition/day": {"constraints": ["node in (n1, n2, n3)"], "priority": 1},
    "account/physics": {"users": ["ana"], "shares": 2},
    "user/ana": {"account": "physics", "tasks_max": 100},
    "licence/matlab": {"count": 1},
}
SITE = "b:u:shimoo:1"
GATEWAYS = [f"10.78.0.{number}:8650" for number in (1, 2, 3)]


@dataclass(frozen=True)
class Baseline:
    """The released nodes' responses about state that an upgrade must not change."""

    settings: list[dict[str, Any]]
    images: list[tuple[str, ...]]
    site: Counter[str]


def settings_at(lab: MixedLab, node: str) -> list[dict[str, Any]]:
    settings: list[dict[str, Any]] = lab.client(node).get("/v1/settings").json()
    return settings


def images_at(lab: MixedLab, node: str) -> list[tuple[str, ...]]:
    return [(image["name"], image["tag"], image["digest"]) for image in lab.client(node).get("/v1/images").json()]


def visit(lab: MixedLab) -> Counter[str]:
    """Return the site's responses from all gateways."""
    if not lab.in_containers:
        return Counter()
    words = ["lab", "exec", "n1", "--", sys.executable, gateway_client.__file__, "many", 6, SITE, *GATEWAYS]
    return Counter(lab.fofoca.ok(*words).json)


@pytest.fixture(scope="module")
def lab(released_code: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedLab]:
    name = "u" + os.environ.get("PYTEST_XDIST_WORKER", "main") + str(os.getpid() % 10_000)
    lab = MixedLab(name, released_code, tmp_path_factory.mktemp("links"))
    try:
        lab.up()
        yield lab
    finally:
        lab.fofoca("lab", "down")
    assert lab_leftovers(name) == []


@pytest.fixture(scope="module")
def lasting(lab: MixedLab, released_code: Path) -> Baseline:
    settings = SETTINGS | reservation(released_code)
    for name, fields in settings.items():
        lab.client("n2").put(f"/v1/settings/{name}", fields)
    eventually("all know the settings", lambda: all(len(settings_at(lab, node)) == len(settings) for node in NODES))
    return Baseline(settings_at(lab, "n2"), images_at(lab, "n2"), visit(lab))


@pytest.fixture(scope="module")
def work(request: pytest.FixtureRequest, lab: MixedLab, lasting: Baseline) -> Workload:
    """Submit the workload, then perform the next step of the upgrade."""
    work = Workload(lab)
    work.submit()
    lab.run_present_on(request.param)
    return work


def test_running_tasks_keep_running_and_pending_tasks_stay_pending(lab: MixedLab, work: Workload) -> None:
    # A task's start is not stored in the ledger. After a restart, the task's node reports it to the home node again.
    for node in NODES:
        eventually(f"{node} tells of all tasks as before", lambda via_node=node: work.tasks(via_node) == work.before)
    assert set(work.starts().values()) == {1}


def test_settings_images_and_sites_are_unchanged(lab: MixedLab, work: Workload, lasting: Baseline) -> None:
    for node in NODES:
        assert settings_at(lab, node) == lasting.settings
        assert images_at(lab, node) == lasting.images
    assert visit(lab) == lasting.site


def test_every_node_runs_and_serves_jobs_of_every_other_node(lab: MixedLab, work: Workload) -> None:
    jobs = {
        (home, target): lab.submit(home, argv=["echo", home, target], constraints=[f"node={target}"], time_limit_s=60)
        for home in NODES
        for target in NODES
    }
    for (home, target), job in jobs.items():
        (third, *_) = (node for node in NODES if node not in (home, target))
        (task,) = lab.client(third, lab.ana).get(f"/v1/jobs/{job}", wait_s=60).json()["tasks"]
        assert (task["state"], task["node"], task["attempt"]) == ("succeeded", target, 1), task
        assert lab.client(third, lab.ana).get(f"/v1/jobs/{job}/logs").body.decode() == f"{home} {target}\n"


def test_time_limit_is_extended_or_refused_if_node_is_too_old(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    job = lab.submit("n1", argv=["sleep", "1000"], constraints=["node=n2"], time_limit_s=600)
    try:
        eventually("it runs", lambda: lab.job("n1", job)["state"] == "running")
        refused = pytest.raises(ApiProblem, match=r"runs on (node )?n2, whose release (can't|does not support)")
        with nullcontext() if "n2" in lab.present or released_code.name in COMMITS[2:] else refused:
            lab.client("n1").patch(f"/v1/jobs/{job}", {"time_limit_s": 900})
    finally:
        lab.client("n1").delete(f"/v1/jobs/{job}")


def test_any_node_explains_hides_and_cancels_other_nodes_jobs(lab: MixedLab, work: Workload) -> None:
    for home, via_node in itertools.permutations(NODES, 2):
        job = lab.submit(home, argv=["sleep", "1000"], cpu_milli=1900, time_limit_s=2000)
        assert lab.explain(via_node, job), "it waits, and any node knows why"
        with pytest.raises(ApiProblem, match=f"no job {job}|Job {job} not found"):  # released and current text
            lab.client(via_node, lab.bob).get(f"/v1/jobs/{job}")
        lab.client(via_node, lab.ana).delete(f"/v1/jobs/{job}")
        assert lab.job(home, job)["state"] == "cancelled"


def test_other_versions_command_line_works_with_each_node(lab: MixedLab, work: Workload) -> None:
    for node in ("n1", "n2"):
        fofoca = lab.old_fofoca if node in lab.present else lab.fofoca
        at = ("--node-api", lab.url(node))
        image = ["--image", "busybox"] if lab.in_containers else []
        result = fofoca.ok("run", *at, "--cpu", "20m", "--memory", "16M", *image, "--", "echo", "hello")
        assert result.out == "hello\n"
        assert "started" in fofoca.ok("logs", *at, work.jobs["service"]).out
        if lab.in_containers:
            assert (
                fofoca.ok("exec", *at, work.jobs["service"], "--", "hostname").out == f"job{work.jobs['service']}-0\n"
            )


def test_features_missing_in_first_release_run_only_on_newer_nodes(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    """The queue leader may run either version."""
    if not lab.in_containers or released_code.name != COMMITS[0]:
        return
    files = {"configs": [{"target": "/etc/greeting", "content": b64encode(b"hello").decode()}]}
    spec = {"argv": ["cat", "/etc/greeting"], "files": files, "time_limit_s": 60}
    jobs = {target: lab.submit("n1", **spec, constraints=[f"node={target}"]) for target in NODES}
    ours, others = ([job for target, job in jobs.items() if (target in lab.present) is new] for new in (True, False))
    for job in ours:
        assert lab.client("n1", lab.ana).get(f"/v1/jobs/{job}", wait_s=60).json()["state"] == "succeeded"
        assert lab.client("n1", lab.ana).get(f"/v1/jobs/{job}/logs").body == b"hello"
    eventually("others wait for a node that can", lambda: all("configs" in lab.explain("n1", job) for job in others))
    for job in others:
        lab.client("n1", lab.ana).delete(f"/v1/jobs/{job}")


def test_upgraded_nodes_run_schedules_and_all_nodes_serve_their_jobs(lab: MixedLab, work: Workload) -> None:
    node, *_ = sorted(lab.present)
    image = {"image": "busybox"} if lab.in_containers else {}
    agents = lab.client(node, lab.ana)
    agents.put(
        "/v1/schedules/tick", {"argv": ["true"], "every": "5s", "cpu_milli": 20, "memory_bytes": 16 << 20, **image}
    )

    def runs() -> list[dict[str, Any]]:
        schedule_runs: list[dict[str, Any]] = agents.get("/v1/schedules/tick").json()["runs"]
        return schedule_runs

    # Nodes that report nothing about schedules count towards the quorum until it is clear that they do not support
    # them.
    eventually("it ran twice", lambda: len([run for run in runs() if run["state"] == "succeeded"]) >= 2, 120)
    agents.delete("/v1/schedules/tick")
    jobs = agents.get("/v1/jobs", name="tick").json()
    for via_node, run in itertools.product(NODES, jobs):
        assert lab.client(via_node, lab.ana).get(f"/v1/jobs/{run['id']}").json()["name"] == "tick"
    assert len(jobs) >= 2


def test_service_with_new_options_does_not_hide_other_services_from_released_nodes(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    if not lab.in_containers or released_code.name != COMMITS[1]:
        return
    (old,) = set(NODES) - lab.present
    ours, theirs = (lab.client(node, lab.ana) for node in ("n1", old))
    small = {"image": "busybox", "argv": ["sleep", "1000"], "cpu_milli": 20, "memory_bytes": 16 << 20}
    newest = {"life": {"init": True}, "networking": {"hosts": ["db=10.0.0.1"]}, "security": {"user": "nobody"}}
    ours.put("/v1/services/newest", {**small, **newest})
    eventually("it runs", lambda: ours.get("/v1/services/newest").json()["state"] == "healthy", 60)
    lab.stop_agent(old)
    ours.put("/v1/services/plain", small)  # the old node receives both services in one message
    lab.start_agent(old)
    eventually("all nodes see each other", lab.has_converged, 60)
    eventually(
        "it hears of the one", lambda: [each["name"] for each in theirs.get("/v1/services").json()] == ["plain"], 60
    )
    for name in ("newest", "plain"):
        ours.delete(f"/v1/services/{name}")


def output_of(lab: MixedLab, home: str, line: str, **fields: Any) -> tuple[str, str]:
    """Run a shell command as Ana, and return its node and its output."""
    job = lab.submit(home, argv=["sh", "-c", line], time_limit_s=60, **fields)
    (task,) = lab.client(home, lab.ana).get(f"/v1/jobs/{job}", wait_s=60).json()["tasks"]
    assert task["state"] == "succeeded", task
    return task["node"], lab.client(home, lab.ana).get(f"/v1/jobs/{job}/logs").body.decode()


def test_suspension_applies_on_upgraded_nodes_and_reports_released_node(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    if released_code.name != COMMITS[2]:
        return
    unsupported = lab.fofoca("user", "suspend", "bob", "--node-api", lab.url("n2"))
    assert unsupported.code == 2
    assert "earlier release that does not support the request" in unsupported.err
    try:
        suspended = lab.fofoca("user", "suspend", "bob", "--node-api", lab.url("n1"))
        assert suspended.code == 1
        assert "but n2 did not confirm it" in suspended.err
        assert "ignores suspensions until you upgrade it" in suspended.err
        for node in lab.present:
            with pytest.raises(ApiProblem, match="suspended"):
                lab.client(node, lab.bob).get("/v1/jobs")
        assert lab.client("n2", lab.bob).get("/v1/jobs").json() == []
    finally:
        resumed = lab.client("n3").post("/v1/users/bob/resume", {})
    assert resumed.missing == "n2"
    assert [lab.client(node, lab.bob).get("/v1/jobs").json() for node in NODES] == [[]] * 3


def test_service_with_stored_address_is_reachable_from_both_versions(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    """The first candidate addresses of these two services collide. An upgraded node controls the second service."""
    if not lab.in_containers or released_code.name != COMMITS[2]:
        return
    older, newer = "/v1/services/s7678", "/v1/services/s7511"
    serve = "mkdir /tmp/www; echo hello >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www"
    spec = {"image": "busybox", "argv": ["sh", "-c", serve], "cpu_milli": 20, "memory_bytes": 16 << 20}
    ana, bob = lab.client("n1", lab.ana), lab.client("n2", lab.bob)

    def addresses() -> list[str]:
        """Return the address on each node. Only the list is not forwarded to the service's controller."""
        lists = (lab.client(node, lab.ana).get("/v1/services").json() for node in NODES)
        return [each["address"] for services in lists for each in services]

    first = bob.put(older, {**spec, "replicas": 0}).json()["address"]
    eventually("n1 has the older service", lambda: lab.client("n1", lab.bob).get("/v1/services").json())
    second = ana.put(newer, spec).json()["address"]
    eventually("the service is healthy", lambda: ana.get(newer).json()["state"] == "healthy", 60)
    assert first != second
    eventually("all nodes use the same address", lambda: addresses() == [second] * 3)
    bob.delete(older)
    eventually("only the released node changes the address", lambda: addresses() == [second, first, second])
    fetch = "until wget -qO- http://s7511:8080 2>/dev/null; do sleep 0.2; done"
    for node in ("n1", "n2"):
        assert output_of(lab, node, fetch, constraints=[f"node={node}"]) == (node, "hello\n")
    ana.delete(newer)


def test_user_volume_is_found_and_removed_through_other_version(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    if not lab.in_containers or released_code.name != COMMITS[2]:
        return

    def listed() -> list[list[str]]:
        return [[each["node"] for each in lab.client(node, lab.ana).get("/v1/volumes").json()] for node in NODES]

    def remove(via_node: str, name: str) -> bool:
        try:
            lab.client(via_node, lab.ana).delete(f"/v1/volumes/{name}")
        except ApiProblem as problem:
            if "in use" not in str(problem):  # the container outlives its task briefly
                raise
            return False
        return True

    for node, other in (("n1", "n2"), ("n2", "n1")):
        files = {"volumes": [{"name": f"on-{node}", "target": "/data"}]}
        output_of(lab, node, "echo stored >/data/x", files=files, constraints=[f"node={node}"])
        eventually("all nodes list the volume", lambda node=node: listed() == [[node]] * 3)
        assert output_of(lab, other, "cat /data/x", files=files) == (node, "stored\n")
        export = ("volume", "export", f"on-{node}", "--node-api", lab.url("n1"))
        ana = CommandLine(lab.fofoca.lab, {"FOFOCA_TOKEN": lab.ana})
        ana.ok("hold", work.jobs["waiting"])  # the job that exports from a released node would queue behind it
        assert "stored\n" in ana.ok(*export).out
        ana.ok("release", work.jobs["waiting"])
        eventually("the volume is removed", partial(remove, other, f"on-{node}"))
        eventually("no node lists the volume", lambda: listed() == [[]] * 3)


def test_all_jobs_submitted_before_upgrade_succeed(lab: MixedLab, work: Workload) -> None:
    assert work.end() == dict.fromkeys(work.jobs, "succeeded")
    assert set(work.starts().values()) == {1}
