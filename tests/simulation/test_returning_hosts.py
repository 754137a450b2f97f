"""A failed host that returns or is removed does not disturb what has replaced it, and gets its ledger back."""

import pytest
import trio

from node.ledger.etcd.ledger import EtcdLedger
from tests.simulation.cluster import IMAGE, HostSpec, simulated
from tests.simulation.support.persistent_data import ACCEPT_ALL

WEB = "/v1/services/web"
HOST = HostSpec(config={"scheduler": {"lost_grace_s": 3.0}})


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("event", ["failover", "reboot", "removal"])
@simulated
async def test_replacement_keeps_running(cluster, event, seed):
    await cluster.start([HOST] * 3, ha=event == "failover")
    body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 50, "constraints": ["node in (n1, n3)"]}
    body["life"] = {"health": {"command": ["exit", "0"], "interval_s": 1}}
    await cluster.request("n2", "POST", "/v1/nodes/n3/cordon", json={})
    service = (await cluster.request("n1", "PUT", WEB, user="ana", json=body)).json()
    assert service["keeper"] == "n1"  # The replacement is then another job, instead of another attempt.
    await trio.sleep(20)
    await cluster.request("n2", "POST", "/v1/nodes/n3/uncordon", json={})
    await trio.sleep(5)

    cluster.hosts["n1"].power_cut()
    await trio.sleep(90)
    if event == "reboot":
        cluster.heal()
    elif event == "removal":
        response = await cluster.request("n2", "DELETE", "/v1/nodes/n1", headers=ACCEPT_ALL)
        assert response.is_success, response.text
    await trio.sleep(60)

    assert [(run.host, run.ended_unix_s is None) for run in cluster.runs()] == [("n1", False), ("n3", True)]


@simulated
async def test_agent_reclaims_a_ledger_that_was_taken_over_during_its_slow_start(cluster, monkeypatch):
    await cluster.start([HOST] * 3, ha=True)
    host = cluster.hosts["n3"]
    recover = EtcdLedger._recover

    async def recover_after_a_stall(ledger):
        monkeypatch.setattr(EtcdLedger, "_recover", recover)
        await trio.sleep(60)
        await recover(ledger)

    monkeypatch.setattr(EtcdLedger, "_recover", recover_after_a_stall)
    host.power_cut()
    await trio.sleep(8)
    host.start()
    await trio.sleep(90)

    assert any("restarting the agent to reclaim its jobs" in str(line) for line in cluster.logs)
    assert (host.is_ready, cluster.exits) == (True, [])
