"""Tests for the effects of removed hosts and failover agents on schedules, services and usage."""

import random
from dataclasses import replace as replace_plan

import pytest
from msgspec.structs import replace

from scheduler.model.events import CancelJob, HostsChanged, UsageStored
from scheduler.model.job import Constraint, OnLost, Operator, State
from scheduler.model.settings import Account
from scheduler.queries.stored_usage import merged
from sim.faults.plan import Fault, FaultKinds
from sim.faults.world import World
from tests.scheduler.cluster import SPEC, Cluster, plan
from tests.scheduler.queue.rule_cluster import LAB, RuleCluster
from tests.scheduler.schedules.schedule_cluster import ScheduleCluster
from tests.scheduler.services.service_cluster import KEY, ServiceCluster, version
from tests.scheduler.settings.accounting_jobs import GPU_TASK, waits_for


def post_to_all(cluster: Cluster, event: object) -> None:
    for host in cluster.world.hosts.values():
        host.post(event)


def remove(cluster: Cluster, *names: str) -> None:
    post_to_all(cluster, HostsChanged(removed={name: cluster.world.hosts[name].number for name in names}))


def power_off(cluster: Cluster, *names: str) -> None:
    for name in names:
        cluster.world.hosts[name].lose_power()


class EtcdScheduleCluster(ScheduleCluster):
    def __init__(self, nodes: int, seed: int = 1) -> None:
        features = FaultKinds(wrong_clocks=True, protected=True)
        self.world = World(replace_plan(plan(nodes, 0.5, lost_grace_s=5), features=features, seed=seed))
        self.world.begin()
        self.run(10)


@pytest.mark.parametrize("power_cut", [False, True])
def test_removed_hosts_stop_counting_for_the_majority_at_once(power_cut):
    cluster = ScheduleCluster(nodes=4, lost_grace_s=5)
    cluster.set()
    power_off(cluster, "n3", "n4", *(("n1", "n2") if power_cut else ()))
    for name in ("n1", "n2"):
        cluster.world.hosts[name].power_on()
    cluster.run(30)
    assert not cluster.run_times()
    remove(cluster, "n3", "n4")
    cluster.run(12)
    assert cluster.run_times()


def test_node_expects_a_recorded_host_that_it_has_never_seen():
    cluster = Cluster(nodes=1)
    post_to_all(cluster, HostsChanged(active={"n7": 7}, removed={"n8": 8}))
    agent = cluster.agent("n1")
    assert [node.name for node in agent.nodes()] == ["n1", "n7"]
    assert (agent.home_of(7), agent.home_of(8)) == ("n7", "n8")


def test_schedule_runs_without_a_majority_of_hosts_if_etcd_grants_the_claim():
    cluster = EtcdScheduleCluster(nodes=7)
    cluster.set()
    power_off(cluster, "n4", "n5", "n6", "n7")
    cluster.run(45)
    assert len(cluster.run_times()) >= 3


@pytest.mark.parametrize("seed", range(5))
def test_claims_allow_one_run_per_time_if_both_sides_of_a_partition_reach_etcd(seed):
    cluster = EtcdScheduleCluster(nodes=4, seed=seed)
    rng = random.Random(seed)
    cluster.set("5s")
    for _ in range(3):
        side = tuple(rng.sample(sorted(cluster.world.hosts), rng.choice([1, 2])))
        cluster.world.injector.inject(Fault(0, "partition", side, rng.uniform(15, 30)))
        cluster.run(40)
    times = cluster.run_times()
    assert len(set(times)) == len(times) >= 6


@pytest.mark.parametrize("ending", ["return", "removal", "time limit", "grace"])
def test_run_that_was_lost_on_an_unreachable_host_blocks_the_next_run(ending, monkeypatch):
    spec = replace(SPEC, on_lost=OnLost.FAIL, time_limit_s=200.0 if ending == "time limit" else None)
    monkeypatch.setattr("tests.scheduler.schedules.schedule_cluster.SPEC", spec)
    cluster = ScheduleCluster(run_mean_s=1e9, lost_grace_s=5)
    controller = cluster.set().schedule.keeper
    cluster.world.injector.inject(Fault(0, "cordon", (controller,), 1e4))
    cluster.run(15)
    (host,) = (name for name, host in cluster.world.hosts.items() if host.containers)
    assert host != controller
    cluster.world.injector.inject(Fault(0, "partition", (host,), 160.0 if ending == "return" else 1e4))
    cluster.run(150)
    assert len(cluster.run_times()) == 1
    assert "was lost on an unreachable host" in cluster.show(controller).schedule.runs[-1].why
    if ending == "removal":
        remove(cluster, host)
    cluster.run({"time limit": 100, "grace": 500}.get(ending, 30))
    assert len(cluster.run_times()) == 2


@pytest.mark.parametrize("has_work", [True, False])
def test_run_of_a_removed_home_blocks_the_next_run_while_its_ledger_has_work(has_work):
    cluster = ScheduleCluster(nodes=5, run_mean_s=1e9, lost_grace_s=5)
    home = cluster.set().schedule.keeper
    cluster.run(15)
    power_off(cluster, *{home, *(name for name, host in cluster.world.hosts.items() if host.containers)})
    number = cluster.world.hosts[home].number
    post_to_all(cluster, HostsChanged(removed={home: number}, with_work=frozenset([home] * has_work)))
    cluster.run(60)
    assert len(cluster.run_times()) == (1 if has_work else 2)


def fail_over(cluster: ServiceCluster, name: str) -> None:
    cluster.world.failovers.in_etcd.add(name)
    cluster.world.failovers.lose(cluster.world.hosts[name])


def test_failover_agent_controls_no_service_or_site():
    cluster = ServiceCluster(lost_grace_s=5)
    fail_over(cluster, "n3")
    cluster.run(15)
    for name in cluster.world.hosts:
        agent = cluster.agent(name)
        assert {agent.service_keeper(f"ana/web{number}") for number in range(30)} == {"n1", "n2"}
        assert sorted(agent.site_controllers()) == ["n1", "n2"]


def test_instances_of_a_removed_home_are_replaced_without_downtime():
    cluster = ServiceCluster(lost_grace_s=5)
    cluster.deploy(1, replicas=3)
    cluster.advance(15)
    home = cluster.agent("n1").service_keeper(KEY)
    other = next(name for name in cluster.world.hosts if name != home)
    number = cluster.world.hosts[home].number
    fail_over(cluster, home)

    def instances(seconds: float) -> list[int]:
        """Run the cluster, and return the node numbers in the job IDs of the running instances."""
        for _ in range(int(seconds * 10)):
            cluster.step()
            assert seconds > 30 or len(cluster.agent(other)._parts.services.serving(KEY)) >= 3
        return [id_.job % 1000 for host in cluster.world.hosts.values() for id_ in host.containers]

    assert number in instances(40)
    remove(cluster, home)
    homes = instances(30)
    assert (len(homes), number in homes) == (3, False)
    assert all(job.state.final for job in cluster.agent(home)._parts.home.jobs.values())


@pytest.mark.parametrize("gone", ["n1", "n2"])
def test_instances_on_a_host_stop_counting_when_it_is_removed_without_having_failed(gone):
    cluster = ServiceCluster(nodes=2)
    pinned = replace(version(1), constraints=(Constraint("node", Operator.IN, (gone,)),))
    cluster.request(cluster.deploy_event(pinned, replicas=1))
    cluster.until(lambda: cluster.healthy(1))
    other = next(name for name in cluster.world.hosts if name != gone)
    cluster.world.hosts[gone].crash()
    cluster.run(4)
    assert cluster.serving(other)
    remove(cluster, gone)
    cluster.run(2)
    assert not cluster.serving(other)
    assert not any(instance.ready for instance in cluster.show(other).instances)


def copy_usage(cluster: Cluster, name: str) -> dict:
    agent = cluster.agent(name)
    copies = agent.usage_copies(agent.timelines, agent._parts.home.usage.days)
    post_to_all(cluster, UsageStored(copies))
    return copies


def spent_minutes(cluster: Cluster, leader: str) -> float:
    return sum(quota.used for quota in cluster.agent(leader).shares(None).quotas)


@pytest.mark.parametrize("fate", ["removed", "failed", "replaced", "returned"])
def test_spent_budget_counts_once_whatever_happens_to_its_home(fate):
    cluster = RuleCluster({**LAB, "account/lab": Account(minutes_max={"gpu": 1.5}, budget_decays=False)})
    job = cluster.submit("n3", replace(GPU_TASK, time_limit_s=60.0))
    cluster.run(70 + cluster.world.config.usage_interval_s)
    assert cluster.agent("n3").job_state(job) is State.FAILED
    copies = copy_usage(cluster, "n3")
    usage = cluster.agent("n3").usage()
    assert not copy_usage(cluster, "n3")
    host = cluster.world.hosts["n3"]
    host.lose_power()
    cluster.run(10)
    if fate != "failed":
        remove(cluster, "n3")
    if fate == "replaced":
        host.lose_disk()
    if fate in ("replaced", "returned"):
        host.power_on()
        post_to_all(cluster, HostsChanged(active={"n3": 3}))
        host.post(UsageStored(copies))
    cluster.run(10)
    for leader in ("n1", "n2"):
        assert spent_minutes(cluster, leader) == pytest.approx(1.0, abs=0.05)
        (charge_s,) = cluster.agent(leader)._parts.leader.waitlist.shares.usage_s().values()
        assert charge_s == pytest.approx(usage[0].used.charged_ms / 1000, rel=0.1)
        power_off(cluster, "n1")
        cluster.run(10)
    agent = cluster.agent("n2")
    assert agent.usage_without(agent.alive_nodes()) == ([] if fate == "returned" else usage)
    assert waits_for(cluster, cluster.submit("n2", replace(GPU_TASK, time_limit_s=60.0))) == "account/lab gpu-minutes"


def test_delayed_copy_does_not_lower_stored_usage():
    cluster = Cluster(nodes=1)
    days = []
    for _ in range(2):
        cluster.submit("n1")
        cluster.run(30)
        days += copy_usage(cluster, "n1").values()
    first, second = days
    assert merged(second, first) == merged(first, second) == second != first


def test_cancelled_task_is_charged_for_the_time_before_its_home_restarted():
    cluster = Cluster(run_mean_s=1e9)
    job = cluster.submit("n1")
    cluster.run(60)
    home = cluster.world.hosts["n1"]
    home.crash()
    home.start()
    cluster.run(10)
    home.request(CancelJob(job, home.unix()), id)
    cluster.run(30)
    (task,) = cluster.agent("n1").job(job).tasks
    (row,) = cluster.agent("n1").usage()
    assert task.result.run_s > 60
    assert (row.used.attempts, row.used.run_ms) == (1, pytest.approx(1000 * task.result.run_s, abs=200))
