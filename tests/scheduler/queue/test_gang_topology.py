"""Gangs stay within racks or switches."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from node.base.errors import InvalidConfig
from node.config.topology_file import read_topology_labels
from scheduler.components import UNEXPLAINED
from scheduler.model.events import CancelJob, ResourcesMeasured
from scheduler.model.job import Constraint, JobSpec, Operator, State
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from tests.scheduler.cluster import SPEC, Cluster

RACKS = {"n1": "a", "n2": "b", "n3": "a", "n4": "b", "n5": "b", "n6": "c"}


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(nodes=len(RACKS), run_mean_s=1e6)
    for name, host in cluster.world.hosts.items():
        host.labels = (*host.labels, ("rack", RACKS[name]), ("switch", RACKS[name]))
        host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
    cluster.run(10)
    return cluster


def whole_nodes(cluster: Cluster, gang: Gang | None = None, on: str = "") -> JobSpec:
    request = Resources(cluster.world.hosts["n1"].capacity.cpu_milli, SPEC.request.memory_bytes)
    return replace(
        SPEC, request=request, gang=gang, constraints=(Constraint("node", Operator.IN, (on,)),) if on else ()
    )


def racks_of(cluster: Cluster, job: int) -> str:
    cluster.run(10)
    running = (name for name in RACKS for allocation in cluster.agent(name).allocations() if allocation.id.job == job)
    return "".join(sorted(RACKS[name] for name in running))


@pytest.mark.parametrize(
    ("gang", "racks"),
    [
        (Gang(nodes=2), "aa"),
        (Gang(nodes=3, prefer_within="rack"), "bbb"),
        (Gang(nodes=4, prefer_within="rack"), "bbbc"),
        (Gang(nodes=4, within="rack"), ""),
        (Gang(nodes=5, within="rack", domains_max=2), "aabbb"),
        (Gang(nodes=2, within="rack=c|rack=b"), "bb"),
        (Gang(nodes=2, within="row"), ""),
        (Gang(nodes=3, including=("n6",)), "aac"),
        (Gang(nodes=2, including=("n6", "n2")), "bc"),
        (Gang(nodes=2, including=("n7",)), ""),
    ],
)
def test_gang_uses_the_fewest_and_smallest_racks(cluster: Cluster, gang: Gang, racks: str) -> None:
    assert racks_of(cluster, cluster.submit("n1", whole_nodes(cluster, gang))) == racks


def test_confined_gang_waits_for_its_rack_and_later_jobs_cannot_take_it(cluster: Cluster) -> None:
    blocker = cluster.submit("n1", whole_nodes(cluster, on="n2"))
    cluster.run(10)
    gang = cluster.submit("n1", whole_nodes(cluster, Gang(nodes=3, within="rack")))
    assert racks_of(cluster, gang) == ""
    later = [cluster.submit("n1", replace(whole_nodes(cluster), time_limit_s=1e7)) for _ in range(4)]
    assert sorted(racks_of(cluster, job) for job in later) == ["", "a", "a", "c"]
    cluster.world.hosts["n1"].request(CancelJob(blocker, 0.0), lambda _: None)
    assert racks_of(cluster, gang) == "bbb"


def test_gang_larger_than_any_rack_is_explained_and_blocks_nothing(cluster: Cluster) -> None:
    spec = whole_nodes(cluster, Gang(nodes=4, within="rack"))
    (warning,) = cluster.agent("n1").warnings("user", spec, 0.0)
    assert "needs 4 nodes with the same rack at once, but only 3 could run its tasks" in warning
    jobs = [cluster.submit("n1", job_spec) for job_spec in (spec, whole_nodes(cluster, Gang(nodes=6)))]
    cluster.run(10)
    assert [cluster.agent("n1").job_state(job) for job in jobs] == [State.PENDING, State.RUNNING]


def test_labels_are_read_from_topology_conf(tmp_path: Path) -> None:
    path = tmp_path / "topology.conf"
    path.write_bytes(
        b"\xef\xbb\xbf# leaves\r\nSwitchName=s0 Nodes=n[01-04]\r\nswitchname = s1 \\\r\n\tNodes=n[05-08] "
        b"LinkSpeed=9\r\n"
        b'SwitchName=top Switches="s[0-1]" # spine'
    )
    assert read_topology_labels(str(path), "n06") == {"switch": "s1", "switch2": "top"}
    assert read_topology_labels(str(path), "login") == {}
    for line in ("BlockName=b1 Nodes=n1", "SwitchName=s0 n1", "SwitchName=s0 Nodes=n[1-", "Nodes=n1"):
        path.write_text(line)
        with pytest.raises(InvalidConfig, match="SwitchName=NAME"):
            read_topology_labels(str(path), "n1")


def test_topology_rule_becomes_a_preference_after_the_maximum_wait(cluster: Cluster) -> None:
    job = cluster.submit("n1", whole_nodes(cluster, Gang(nodes=4, within="rack", within_wait_s=15.0)))
    assert racks_of(cluster, job) == ""
    assert racks_of(cluster, job) == "bbbc"


def test_gang_waits_for_the_node_that_it_must_include(cluster: Cluster) -> None:
    blocker = cluster.submit("n1", whole_nodes(cluster, on="n6"))
    cluster.run(10)
    gang = cluster.submit("n1", whole_nodes(cluster, Gang(nodes=2, including=("n6",))))
    assert racks_of(cluster, gang) == ""
    assert "2 nodes including n6" in cluster.agent("n1").explain(gang).summary
    cluster.world.hosts["n1"].request(CancelJob(blocker, 0.0), lambda _: None)
    assert racks_of(cluster, gang) in ("ac", "bc")


def test_gang_that_names_an_ineligible_node_is_listed_and_explained(cluster: Cluster) -> None:
    spec = replace(SPEC, gang=Gang(nodes=2, including=("n3",)), constraints=(Constraint("rack", Operator.IN, ("b",)),))
    job = cluster.submit("n1", spec)
    assert racks_of(cluster, job) == ""
    assert "including n3" in cluster.agent("n1").explain(job).unschedulable
    assert "including n3" in cluster.agent("n1").jobs()[0].unschedulable


def test_bug_in_an_explanation_is_reported_and_fails_no_view(cluster: Cluster, monkeypatch) -> None:
    job = cluster.submit("n1", whole_nodes(cluster, Gang(nodes=4, within="rack")))
    home = cluster.agent("n1")
    reported = []
    home._parts.on_unexplained = lambda job_id, _bug: reported.append(job_id)
    monkeypatch.setattr("scheduler.home.explain._describe_unschedulable", lambda *_: 1 / 0)
    assert home.jobs()[0].why == UNEXPLAINED
    assert home.job(job).tasks[0].reason == UNEXPLAINED
    assert reported == [job, job]
