"""A cluster is upgraded node by node, and one node goes back, while it works: each claim holds in every mixture."""

from __future__ import annotations

import itertools
import os
import sys
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from node.base.errors import ApiProblem
from tests.end_to_end import gateway_client
from tests.end_to_end.command_line import eventually, remains_of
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
DOORS = [f"10.78.0.{number}:8650" for number in (1, 2, 3)]


@dataclass(frozen=True)
class Lasting:
    """What the released nodes said of things that no upgrade changes."""

    settings: list[dict[str, Any]]
    images: list[tuple[str, ...]]
    site: Counter[str]


def settings_at(lab: MixedLab, node: str) -> list[dict[str, Any]]:
    settings: list[dict[str, Any]] = lab.ask(node).get("/v1/settings").json()
    return settings


def images_at(lab: MixedLab, node: str) -> list[tuple[str, ...]]:
    return [(image["name"], image["tag"], image["digest"]) for image in lab.ask(node).get("/v1/images").json()]


def visit(lab: MixedLab) -> Counter[str]:
    """What the site answers at all doors."""
    if not lab.in_containers:
        return Counter()
    words = ["lab", "exec", "n1", "--", sys.executable, gateway_client.__file__, "many", 6, SITE, *DOORS]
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
    assert remains_of(name) == []


@pytest.fixture(scope="module")
def lasting(lab: MixedLab, released_code: Path) -> Lasting:
    settings = SETTINGS | reservation(released_code)
    for name, fields in settings.items():
        lab.ask("n2").put(f"/v1/settings/{name}", fields)
    eventually("all know the settings", lambda: all(len(settings_at(lab, node)) == len(settings) for node in NODES))
    return Lasting(settings_at(lab, "n2"), images_at(lab, "n2"), visit(lab))


@pytest.fixture(scope="module")
def work(request: pytest.FixtureRequest, lab: MixedLab, lasting: Lasting) -> Workload:
    """What was submitted before the last step of the upgrade."""
    work = Workload(lab)
    work.submit()
    lab.run_present_on(request.param)
    return work


def test_what_ran_runs_on_and_what_waited_waits(lab: MixedLab, work: Workload) -> None:
    # That a task has begun is in no ledger: its home, once back, hears it again from the task's node.
    for node in NODES:
        eventually(f"{node} tells of all tasks as before", lambda asked=node: work.tasks(asked) == work.before)
    assert set(work.starts().values()) == {1}


def test_settings_images_and_sites_are_as_they_were(lab: MixedLab, work: Workload, lasting: Lasting) -> None:
    for node in NODES:
        assert settings_at(lab, node) == lasting.settings
        assert images_at(lab, node) == lasting.images
    assert visit(lab) == lasting.site


def test_every_node_runs_what_any_other_takes_and_any_tells_of_it(lab: MixedLab, work: Workload) -> None:
    jobs = {
        (home, where): lab.submit(home, argv=["echo", home, where], constraints=[f"node={where}"], time_limit_s=60)
        for home in NODES
        for where in NODES
    }
    for (home, where), job in jobs.items():
        (third, *_) = (node for node in NODES if node not in (home, where))
        (task,) = lab.ask(third, lab.ana).get(f"/v1/jobs/{job}", wait_s=60).json()["tasks"]
        assert (task["state"], task["node"], task["attempt"]) == ("succeeded", where, 1), task
        assert lab.ask(third, lab.ana).get(f"/v1/jobs/{job}/logs").body.decode() == f"{home} {where}\n"


def test_a_running_job_gets_more_time_or_is_told_that_its_node_can_not_give_it(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    job = lab.submit("n1", argv=["sleep", "1000"], constraints=["node=n2"], time_limit_s=600)
    try:
        eventually("it runs", lambda: lab.job("n1", job)["state"] == "running")
        refused = pytest.raises(ApiProblem, match="runs on n2, whose release can't change the time limit")
        with nullcontext() if "n2" in lab.present or released_code.name in COMMITS[2:] else refused:
            lab.ask("n1").patch(f"/v1/jobs/{job}", {"time_limit_s": 900})
    finally:
        lab.ask("n1").delete(f"/v1/jobs/{job}")


def test_any_node_explains_hides_and_cancels_any_others_job(lab: MixedLab, work: Workload) -> None:
    for home, asked in itertools.permutations(NODES, 2):
        job = lab.submit(home, argv=["sleep", "1000"], cpu_milli=1900, time_limit_s=2000)
        assert lab.explain(asked, job), "it waits, and any node knows why"
        with pytest.raises(ApiProblem, match=f"no job {job}"):
            lab.ask(asked, lab.bob).get(f"/v1/jobs/{job}")
        lab.ask(asked, lab.ana).delete(f"/v1/jobs/{job}")
        assert lab.job(home, job)["state"] == "cancelled"


def test_the_other_versions_command_line_drives_each_node(lab: MixedLab, work: Workload) -> None:
    for node in ("n1", "n2"):
        fofoca = lab.old_fofoca if node in lab.present else lab.fofoca
        at = ("--node-api", lab.url(node))
        image = ["--image", "busybox"] if lab.in_containers else []
        said = fofoca.ok("run", *at, "--cpu", "20m", "--memory", "16M", *image, "--", "echo", "hello")
        assert said.out == "hello\n"
        assert "started" in fofoca.ok("logs", *at, work.jobs["service"]).out
        if lab.in_containers:
            assert (
                fofoca.ok("exec", *at, work.jobs["service"], "--", "hostname").out == f"job{work.jobs['service']}-0\n"
            )


def test_what_the_first_release_can_not_do_is_done_by_newer_nodes_alone(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    """The queue's leader may be of either."""
    if not lab.in_containers or released_code.name != COMMITS[0]:
        return
    files = {"configs": [{"target": "/etc/greeting", "content": b64encode(b"hello").decode()}]}
    asked = {"argv": ["cat", "/etc/greeting"], "files": files, "time_limit_s": 60}
    jobs = {where: lab.submit("n1", **asked, constraints=[f"node={where}"]) for where in NODES}
    ours, others = ([job for where, job in jobs.items() if (where in lab.present) is new] for new in (True, False))
    for job in ours:
        assert lab.ask("n1", lab.ana).get(f"/v1/jobs/{job}", wait_s=60).json()["state"] == "succeeded"
        assert lab.ask("n1", lab.ana).get(f"/v1/jobs/{job}/logs").body == b"hello"
    eventually("others wait for a node that can", lambda: all("configs" in lab.explain("n1", job) for job in others))
    for job in others:
        lab.ask("n1", lab.ana).delete(f"/v1/jobs/{job}")


def test_upgraded_nodes_run_jobs_by_the_clock_and_others_know_these_as_any(lab: MixedLab, work: Workload) -> None:
    node, *_ = sorted(lab.present)
    image = {"image": "busybox"} if lab.in_containers else {}
    agents = lab.ask(node, lab.ana)
    agents.put(
        "/v1/schedules/tick", {"argv": ["true"], "every": "5s", "cpu_milli": 20, "memory_bytes": 16 << 20, **image}
    )

    def runs() -> list[dict[str, Any]]:
        told: list[dict[str, Any]] = agents.get("/v1/schedules/tick").json()["runs"]
        return told

    # Nodes that say nothing of schedules count until it is clear that they know none.
    eventually("it ran twice", lambda: len([run for run in runs() if run["state"] == "succeeded"]) >= 2, 120)
    agents.delete("/v1/schedules/tick")
    jobs = agents.get("/v1/jobs", name="tick").json()
    for asked, run in itertools.product(NODES, jobs):
        assert lab.ask(asked, lab.ana).get(f"/v1/jobs/{run['id']}").json()["name"] == "tick"
    assert len(jobs) >= 2


def test_a_service_with_options_that_released_nodes_refuse_keeps_no_other_from_them(
    lab: MixedLab, work: Workload, released_code: Path
) -> None:
    if not lab.in_containers or released_code.name != COMMITS[1]:
        return
    (old,) = set(NODES) - lab.present
    ours, theirs = (lab.ask(node, lab.ana) for node in ("n1", old))
    small = {"image": "busybox", "argv": ["sleep", "1000"], "cpu_milli": 20, "memory_bytes": 16 << 20}
    newest = {"life": {"init": True}, "networking": {"hosts": ["db=10.0.0.1"]}, "security": {"user": "nobody"}}
    ours.put("/v1/services/newest", {**small, **newest})
    eventually("it runs", lambda: ours.get("/v1/services/newest").json()["state"] == "healthy", 60)
    lab.end_agent(old)
    ours.put("/v1/services/plain", small)  # which the old node will be told in one message with the other
    lab.begin_agent(old)
    eventually("all nodes see each other", lab.is_whole, 60)
    eventually(
        "it hears of the one", lambda: [each["name"] for each in theirs.get("/v1/services").json()] == ["plain"], 60
    )
    for name in ("newest", "plain"):
        ours.delete(f"/v1/services/{name}")


def test_all_that_was_submitted_before_ends_as_it_should(lab: MixedLab, work: Workload) -> None:
    assert work.end() == dict.fromkeys(work.jobs, "succeeded")
    assert set(work.starts().values()) == {1}
