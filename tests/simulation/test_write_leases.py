"""With default options, a task that writes lasting files has one writer at a time, and an outage costs no progress."""

import random
from pathlib import Path

import pytest
import trio

from fofoca.transport.agents import CONSENT_HEADER
from scheduler.model.events import MemberDown
from tests.simulation.checks.attempts import overlapping_writers
from tests.simulation.cluster import IMAGE, HostSpec, simulate, simulated
from tests.simulation.edges import guard
from tests.simulation.support.persistent_data import WITH_QUOTA, send

FILES = {"volumes": [{"name": "shared", "target": "/data"}]}
WRITER = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 100, "files": FILES}
REPLACEMENT_S_MAX = 45
ACCEPTED = {CONSENT_HEADER: "running-writers"}


@pytest.fixture
def host(tmp_path: Path, monkeypatch) -> HostSpec:
    """A host with a volume that all hosts share."""
    monkeypatch.setattr(guard, "SHARED_DIRECTORIES", (str(tmp_path),))
    (tmp_path / "shared").mkdir(mode=0o700)
    return HostSpec(config={"files": {"volumes": {"shared": f"{tmp_path / 'shared'}:rw"}}})


async def only_on(cluster, nodes, start):
    """Call `start` while all other nodes are cordoned."""
    others = sorted(cluster.hosts.keys() - set(nodes))
    for node in others:
        await send(cluster, "POST", f"nodes/{node}/cordon", user=None)
    await trio.sleep(2)
    result = await start()
    await trio.sleep(8)
    for node in others:
        await send(cluster, "POST", f"nodes/{node}/uncordon", user=None)
    await trio.sleep(2)
    return result


async def submit(cluster, *nodes, **options) -> int:
    """Submit a writer through n1, which first runs on `nodes`."""
    return (await only_on(cluster, nodes, lambda: send(cluster, "POST", "jobs", WRITER | options)))["id"]


async def deploy(cluster, *, is_on_controller: bool, **options) -> tuple[str, str]:
    """Return the node of a service's only instance, and the service's controller."""
    controller = (await send(cluster, "PUT", "services/db", WRITER | options | {"replicas": 0}))["keeper"]
    node = controller if is_on_controller else min(cluster.hosts.keys() - {controller})
    await only_on(cluster, [node], lambda: send(cluster, "PUT", "services/db", WRITER | options | {"replicas": 1}))
    return node, controller


def isolate(cluster, *nodes):
    cluster.network.partition(nodes, sorted(cluster.hosts.keys() - set(nodes)))


def cause(cluster, fault: str, node: str) -> float:
    if fault == "isolate":
        isolate(cluster, node)
    else:
        getattr(cluster.hosts[node], fault)()
    return cluster.clock.unix_s()


def in_order(cluster):
    return sorted(cluster.runs(), key=lambda run: run.started_unix_s)


def assert_one_writer(cluster):
    assert not list(overlapping_writers(cluster.runs()))
    assert [run.ended_unix_s is None for run in in_order(cluster)].count(True) == 1
    assert not cluster.errors()


def assert_undisturbed(cluster):
    assert [(run.ended_unix_s, run.pauses) for run in cluster.runs()] == [(None, [])]


@pytest.mark.parametrize("fault", ["isolate", "power_cut"])
@pytest.mark.parametrize(
    ("hosts", "ha", "victim"), [(2, False, "n2"), (3, False, "n2"), (3, True, "n2"), (3, True, "n1")]
)
@simulated
async def test_job_restarts_soon_but_only_once_the_lost_attempt_is_frozen(cluster, host, hosts, ha, victim, fault):
    await cluster.start([host] * hosts, ha=ha)
    await submit(cluster, victim)

    failed_unix_s = cause(cluster, fault, victim)
    await trio.sleep(70)
    cluster.heal()
    await trio.sleep(40)

    _, second = in_order(cluster)
    assert second.started_unix_s - failed_unix_s < REPLACEMENT_S_MAX
    assert_one_writer(cluster)


@pytest.mark.parametrize("options", [{"files": {}}, {"on_lost": "requeue"}])
@simulated
async def test_job_with_private_files_or_consent_restarts_without_waiting(cluster, host, options):
    await cluster.start([host] * 3)
    await submit(cluster, "n2", **options)

    failed_unix_s = cause(cluster, "isolate", "n2")
    await trio.sleep(60)

    first, second = in_order(cluster)
    assert second.started_unix_s - failed_unix_s < 22
    assert not first.pauses


@pytest.mark.parametrize("fault", ["isolate", "freeze", "crash"])
@simulated
async def test_frozen_task_continues_if_it_was_not_replaced(cluster, host, fault):
    await cluster.start([host] * 3, ha=True)
    job = await submit(cluster, "n2", argv=["sleep", "100"], time_limit_s=110, constraints=["node=n2"])

    cause(cluster, fault, "n2")
    await trio.sleep(300)
    cluster.heal()
    await trio.sleep(120)

    (run,) = cluster.runs()
    assert len(run.pauses) == 1
    assert (await send(cluster, "GET", f"jobs/{job}"))["state"] == "succeeded"
    events = await send(cluster, "GET", "events", params={"job": job})
    times = [event["unix_s"] for event in events if "write lease" in event["text"]]
    assert len(times) <= 3  # An agent that restarts reports the freeze again.
    assert (times[0], times[-1]) == pytest.approx(run.pauses[0], abs=0.5)


@simulated
async def test_frozen_task_does_not_fail_its_health_checks(cluster, host):
    await cluster.start([host] * 2)
    await submit(cluster, "n2", life={"health": {"command": ["true"], "interval_s": 1}})
    (run,) = cluster.runs()

    cluster.hosts["n1"].power_cut()
    await trio.sleep(35)
    run.is_healthy = False
    await trio.sleep(60)

    assert (run.ended_unix_s, len(run.pauses)) == (None, 1)


@pytest.mark.parametrize("ha", [False, True])
@pytest.mark.parametrize("fault", ["isolate", "power_cut", "freeze", "crash", "stop"])
@simulated
async def test_task_runs_without_a_pause_while_its_home_node_is_absent(cluster, host, ha, fault):
    await cluster.start([host] * 3, ha=ha)
    await submit(cluster, "n2")

    cause(cluster, fault, "n1")
    await trio.sleep(200)
    cluster.heal()
    await trio.sleep(60)

    assert_undisturbed(cluster)


@pytest.mark.parametrize("node", ["n1", "n2"])
@simulated
async def test_task_runs_without_a_pause_while_etcd_has_no_quorum(cluster, host, node):
    await cluster.start([host] * 3, ha=True)
    await submit(cluster, node)
    for home in cluster.hosts:  # Each agent gets a commit that stalls.
        await send(cluster, "POST", "jobs", {"image": IMAGE, "argv": ["sleep", "5"], "cpu_milli": 100}, node=home)

    cluster.network.blocks_etcd = True
    await trio.sleep(200)
    cluster.heal()
    await trio.sleep(60)

    assert [(run.ended_unix_s, run.pauses) for run in cluster.runs() if run.spec.argv == ("serve",)] == [(None, [])]


@pytest.mark.parametrize("stopped", [["n1"], ["n2"], ["n1", "n2"], ["n2", "n1"]])
@simulated
async def test_stopped_agents_pause_nothing_and_the_next_failure_is_handled_as_quickly(cluster, host, stopped):
    await cluster.start([host] * 2)
    await submit(cluster, "n2")

    for node in stopped:
        cluster.hosts[node].stop()
        await trio.sleep(3)
    await trio.sleep(300)
    cluster.heal()
    await trio.sleep(40)
    assert_undisturbed(cluster)

    failed_unix_s = cause(cluster, "isolate", "n2")
    await trio.sleep(60)
    assert in_order(cluster)[1].started_unix_s - failed_unix_s < REPLACEMENT_S_MAX
    assert not list(overlapping_writers(cluster.runs()))


@pytest.mark.parametrize("restarted", ["n2", "n3"])
@simulated
async def test_failure_right_after_the_restart_of_an_agent_is_handled_as_quickly(cluster, host, restarted):
    await cluster.start([host] * 3, ha=True)
    await submit(cluster, "n2")
    cluster.hosts[restarted].stop()
    await trio.sleep(6)
    cluster.hosts[restarted].heal()
    await cluster.hosts[restarted].wait_ready()
    await trio.sleep(0.1)

    cluster.hosts["n2"].power_cut()
    await trio.sleep(REPLACEMENT_S_MAX)

    assert len(cluster.runs()) == 2


@pytest.mark.parametrize("fault", ["isolate", "power_cut"])
@simulated
async def test_failure_before_a_node_hears_from_a_restarted_witness_is_handled_as_quickly(cluster, host, fault):
    await cluster.start([host] * 3, ha=True)
    await submit(cluster, "n2")
    cluster.hosts["n1"].stop()
    await trio.sleep(2)

    cause(cluster, fault, "n2")
    cluster.hosts["n1"].heal()
    await trio.sleep(REPLACEMENT_S_MAX)

    assert len(cluster.runs()) == 2
    assert not list(overlapping_writers(cluster.runs()))


@simulated
async def test_agents_that_all_stop_at_once_pause_nothing(cluster, host):
    await cluster.start([host] * 3)
    await submit(cluster, "n2")

    for node in ("n1", "n3"):
        cluster.hosts[node].stop()
    await trio.sleep(3)
    cluster.hosts["n2"].stop()
    await trio.sleep(200)
    cluster.heal()
    await trio.sleep(40)

    assert_undisturbed(cluster)


@pytest.mark.parametrize("on_lost", ["auto", "single"])
@simulated
async def test_requeue_during_a_short_partition_takes_effect(cluster, host, on_lost):
    await cluster.start([host] * 3)
    job = await submit(cluster, "n2", on_lost=on_lost)

    isolate(cluster, "n2")
    await send(cluster, "POST", f"jobs/{job}/requeue")
    await trio.sleep(22)
    assert "n2 failed" in (await send(cluster, "GET", f"jobs/{job}"))["tasks"][0]["reason"]
    cluster.heal()
    await trio.sleep(20)

    assert len(cluster.runs()) == 2
    assert_one_writer(cluster)


@simulated
async def test_requeue_takes_effect_if_the_failover_agent_exits_before_the_host_returns(cluster, host):
    await cluster.start([host] * 3, ha=True)
    job = await submit(cluster, "n2")

    isolate(cluster, "n2")
    await send(cluster, "POST", f"jobs/{job}/requeue")
    await trio.sleep(25)
    cluster.hosts["n1"].parts.driver.post(MemberDown("n2"))  # Gossip reports this only after a refused probe.
    cluster.heal()
    await trio.sleep(30)

    assert len(cluster.runs()) == 2
    assert_one_writer(cluster)


@simulated
async def test_restarted_witness_remembers_its_vote_for_a_stopped_agent(cluster, host):
    await cluster.start([host] * 2)
    await submit(cluster, "n2")
    cluster.hosts["n2"].stop()
    await trio.sleep(3)

    isolate(cluster, "n2")
    cluster.hosts["n1"].crash()
    cluster.hosts["n1"].heal()
    await trio.sleep(700)

    assert len(cluster.runs()) == 2
    assert not list(overlapping_writers(cluster.runs()))


@simulated
async def test_restarted_agent_continues_the_lease_without_the_home_node(cluster, host):
    await cluster.start([host] * 3)
    await submit(cluster, "n2")
    cluster.hosts["n1"].power_cut()
    await trio.sleep(60)

    cluster.hosts["n2"].crash()
    cluster.hosts["n2"].heal()
    await trio.sleep(90)

    assert_undisturbed(cluster)


@simulated
async def test_isolated_home_explains_the_wait_and_replaces_the_task_of_a_removed_host(cluster, host):
    await cluster.start([host] * 3)
    job = await submit(cluster, "n2")

    cluster.hosts["n2"].power_cut()
    cluster.hosts["n3"].power_cut()
    await trio.sleep(120)
    assert len(cluster.runs()) == 1
    assert "too few hosts are reachable" in str(await send(cluster, "GET", f"jobs/{job}/explain"))

    await send(cluster, "DELETE", "nodes/n2", user=None, headers=ACCEPTED)
    await trio.sleep(20)
    assert [run.host for run in in_order(cluster)] == ["n2", "n1"]


@simulated
async def test_frozen_service_continues_once_its_home_node_is_removed(cluster, host):
    await cluster.start([host] * 2)
    node, home = await deploy(cluster, is_on_controller=False)
    cluster.hosts[home].power_cut()
    await trio.sleep(60)

    await send(cluster, "DELETE", f"nodes/{home}", node=node, user=None, headers=ACCEPTED)
    await trio.sleep(20)

    (run,) = cluster.runs()
    assert (len(run.pauses), run.writing_periods[-1][1]) == (1, float("inf"))


@simulated
async def test_task_with_a_user_volume_is_never_frozen_and_exits_before_its_next_attempt(cluster):
    await cluster.start([WITH_QUOTA] * 2)
    files = {"volumes": [{"name": "data", "target": "/data"}]}
    job = await submit(cluster, "n2", files=files, argv=["stubborn"])

    isolate(cluster, "n2")
    await trio.sleep(60)
    await send(cluster, "PATCH", f"jobs/{job}", {"priority": -1})  # The lost attempt cannot continue after a change.
    cluster.heal()
    await trio.sleep(60)

    first, _ = in_order(cluster)
    assert not first.pauses
    assert_one_writer(cluster)


@simulated
async def test_hosts_that_fail_one_after_another_need_no_majority(cluster, host):
    await cluster.start([host] * 3)
    await submit(cluster, "n2")

    cluster.hosts["n3"].power_cut()
    await trio.sleep(30)
    cluster.hosts["n2"].power_cut()
    await trio.sleep(REPLACEMENT_S_MAX)

    assert [run.host for run in in_order(cluster)] == ["n2", "n1"]


@pytest.mark.parametrize(("victims", "ha"), [(["n2"], False), (["n2", "n3"], False), (["n1"], True)])
@simulated
async def test_gang_restarts_only_once_no_member_can_write(cluster, host, victims, ha):
    await cluster.start([host] * 5, ha=ha)
    await submit(cluster, victims[0], "n3", gang={"nodes": 2})

    isolate(cluster, *victims)
    await trio.sleep(60)

    runs = in_order(cluster)
    assert len(runs) == 4
    assert max(run.writing_periods[-1][1] for run in runs[:2]) <= runs[2].started_unix_s


@pytest.mark.parametrize("fault", ["isolate", "freeze"])
@simulated
async def test_short_array_tasks_use_ranges_and_never_overlap(cluster, host, fault):
    await cluster.start([host] * 3)
    await send(cluster, "POST", "jobs", WRITER | {"argv": ["sleep", "0.3"], "array": "0-399", "cpu_milli": 1000})
    await trio.sleep(3)
    assert cluster.hosts["n2"].workloads.range_workers

    cause(cluster, fault, "n2")
    await trio.sleep(70)
    cluster.heal()
    await trio.sleep(30)

    assert {run.index for run in cluster.runs() if run.exit and run.exit.exit_code == 0} == set(range(400))
    assert not list(overlapping_writers(cluster.runs()))


@simulated
async def test_dependent_of_a_cancelled_job_waits_until_it_is_frozen(cluster, host):
    await cluster.start([host] * 3)
    job = await submit(cluster, "n2")
    await send(
        cluster,
        "POST",
        "jobs",
        WRITER | {"queueing": {"after": [{"kind": "afterany", "job": job}]}, "constraints": ["node=n3"]},
    )

    isolate(cluster, "n2")
    await send(cluster, "DELETE", f"jobs/{job}")
    await trio.sleep(REPLACEMENT_S_MAX)

    first, second = in_order(cluster)
    assert first.writing_periods[-1][1] <= second.started_unix_s


@pytest.mark.parametrize("fault", ["isolate", "power_cut"])
@pytest.mark.parametrize(("is_on_controller", "ha"), [(True, True), (False, True), (False, False)])
@simulated
async def test_service_has_one_writer_through_a_host_failure(cluster, host, is_on_controller, ha, fault):
    await cluster.start([host] * 3, ha=ha)
    node, _ = await deploy(cluster, is_on_controller=is_on_controller)

    failed_unix_s = cause(cluster, fault, node)
    await trio.sleep(70)
    cluster.heal()
    await trio.sleep(50)

    first, second = in_order(cluster)
    assert first.writing_periods[-1][1] <= second.started_unix_s < failed_unix_s + REPLACEMENT_S_MAX
    assert_one_writer(cluster)


@simulated
async def test_service_waits_for_its_isolated_home_node_without_a_failover_agent(cluster, host):
    await cluster.start([host] * 3)
    node, _ = await deploy(cluster, is_on_controller=True)

    isolate(cluster, node)
    await trio.sleep(120)
    cluster.heal()
    await trio.sleep(50)

    assert_undisturbed(cluster)


@simulated
async def test_update_waits_for_the_instance_on_an_isolated_host(cluster, host):
    await cluster.start([host] * 3)
    node, controller = await deploy(cluster, is_on_controller=False)

    isolate(cluster, node)
    await send(cluster, "PUT", "services/db", WRITER | {"argv": ["serve", "2"], "replicas": 1}, node=controller)
    await trio.sleep(60)

    first, second = in_order(cluster)
    assert first.writing_periods[-1][1] <= second.started_unix_s


@pytest.mark.parametrize("fault", [None, "isolate"])
@simulated
async def test_schedule_replaces_a_run_only_once_it_cannot_write(cluster, host, fault):
    await cluster.start([host] * 3, ha=True)
    await send(cluster, "PUT", "schedules/tick", WRITER | {"argv": ["stubborn"], "every": "20s", "overlap": "replace"})
    await trio.sleep(50)

    if fault:
        cause(cluster, fault, in_order(cluster)[-1].host)
    await trio.sleep(100)

    runs = in_order(cluster)
    assert runs[-1].started_unix_s > cluster.clock.unix_s() - 30
    assert not list(overlapping_writers(runs, key=lambda _: "schedule"))


@pytest.mark.parametrize("seed", range(3))
def test_no_two_writers_overlap_through_random_faults(host, seed):
    rng = random.Random(seed)

    async def scenario(cluster):
        await cluster.start([host] * rng.choice((3, 4)), ha=seed % 3 > 0)
        for node in cluster.hosts:
            await send(cluster, "POST", "jobs", WRITER | {"name": node, "attempts_max": 100}, node=node)
        await send(cluster, "PUT", "services/db", WRITER | {"replicas": 1})
        await trio.sleep(10)
        for _ in range(8):
            for node in rng.sample(sorted(cluster.hosts), rng.choice((1, 1, 2))):
                cause(cluster, rng.choice(("isolate", "isolate", "freeze", "crash", "stop", "power_cut")), node)
                await trio.sleep(rng.choice((0, 2, 12)))
            await trio.sleep(rng.choice((5, 28, 35, 60)))
            cluster.heal()
            await trio.sleep(rng.choice((1, 10, 40)))
        await trio.sleep(90)
        runs = cluster.runs()
        assert not list(overlapping_writers(runs, key=lambda run: run.allocation.spec.name))
        running = [run for run in runs if run.ended_unix_s is None]
        assert sorted(run.allocation.spec.name for run in running) == ["db", *cluster.hosts]
        assert all(run.writing_periods[-1][1] == float("inf") for run in running)

    simulate(seed, scenario)
