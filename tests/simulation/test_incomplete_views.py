"""Decisions do not rely on a status that is missing, truncated or out of date."""

from collections import Counter

import pytest
import trio

from node.ledger.managed_etcd.high_availability import HighAvailability
from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.support.persistent_data import SERVER, send

TINY = SERVER | {"cpu_milli": 10, "memory_bytes": 16 << 20}


def running_hosts(cluster):
    return [run.host for run in cluster.runs() if run.ended_unix_s is None]


@simulated
async def test_agent_restarts_do_not_change_etcd_members(cluster, monkeypatch):
    await cluster.start([HostSpec()] * 4, ha=True)
    await trio.sleep(5)
    first_line = len(cluster.logs)
    publish = HighAvailability._publish_status

    async def publish_late(self, stored_in):
        """A real agent joins before it has a status, for which it must run `etcd --version`."""
        if self.statuses.of(self._me) is None:
            await trio.sleep(6)
        await publish(self, stored_in)

    monkeypatch.setattr(HighAvailability, "_publish_status", publish_late)
    for host in cluster.hosts.values():
        host.stop()
        await trio.sleep(2)
        host.start()
        await trio.sleep(15)

    assert not [line for line in cluster.logs[first_line:] if "changed the etcd membership" in str(line)]


@simulated
async def test_replicas_of_a_failed_host_are_spread(cluster):
    await cluster.start([HostSpec()] * 4)
    await send(cluster, "PUT", "services/web", TINY | {"replicas": 9})
    await trio.sleep(10)
    controller = (await send(cluster, "GET", "services/web"))["keeper"]

    for name in sorted(cluster.hosts.keys() - {controller}):
        cluster.hosts[name].power_cut()
        await trio.sleep(50)
        counts = Counter(running_hosts(cluster))
        assert sorted(counts.values()) == [3, 3, 3]
        cluster.hosts[name].start()
        await trio.sleep(10)


@pytest.mark.parametrize(("rule", "is_near"), [("near", True), ("prefer_near", True), ("apart", False)])
@simulated
async def test_affinity_finds_an_old_job_on_a_busy_node(cluster, rule, is_near):
    # The placement policy alone would make the opposite choice.
    await cluster.start([HostSpec(config={"scheduler": {"policy": "spread" if is_near else "best-fit"}})] * 3)
    for name in ("db", *(f"other{number}" for number in range(15))):
        await send(cluster, "POST", "jobs", TINY | {"name": name, "constraints": ["node=n3"]}, node="n3")

    for pause_s in (1, 40):
        await trio.sleep(pause_s)
        before = Counter(running_hosts(cluster))
        await send(cluster, "POST", "jobs", TINY | {"placement": {rule: ["name:db"]}}, node="n2")
        await trio.sleep(2)
        started = Counter(running_hosts(cluster)) - before
        assert [host == "n3" for host in started] == [is_near]
