"""Cordons and drains of hosts that are asleep or have failed."""

import pytest

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.edges.power import CONFIG
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def cordon_of(shell, name):
    node = shell.nodes()[name]
    return node["accepting"], node["draining"], node["closed_for"]


@with_shell
def test_cordon_keeps_a_sleeping_host_off_until_it_is_uncordoned(shell):
    shell.start_cluster([HostSpec(config=CONFIG)] * 5, ha=True)
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=5s", "stop_timeout=5s")
    hosts = shell.cluster.hosts
    eventually("both sleep", lambda: [shell.nodes()[name]["state"] for name in ("n4", "n5")] == ["asleep"] * 2)

    shell.ok("node", "cordon", "n[4-5]", "--reason", "case is open")
    shell.ok("node", "drain", "n5", "--wait")
    jobs = [shell.submit("--image", IMAGE, "--constraint", f"node={name}", "--", "exit", "0") for name in ("n4", "n5")]
    shell.advance(30)
    assert (hosts["n4"].is_powered, hosts["n5"].is_powered) == (False, False)
    assert cordon_of(shell, "n4") == (False, False, "case is open")

    shell.ok("settings", "set", "power/default", "idle=1h")
    shell.output("scontrol update NodeName=n4 State=RESUME")
    shell.ok("node", "wake", "n5", "--wait")
    shell.ok("wait", jobs[0])
    shell.advance(10)
    assert cordon_of(shell, "n4") == (True, False, "")
    assert cordon_of(shell, "n5") == (False, True, "case is open")
    assert shell.api().get_job(jobs[1]).json()["state"] == "pending"


@pytest.mark.parametrize("ha", [False, True])
@with_shell
def test_failed_host_obeys_a_cordon_when_it_returns_and_only_once(shell, ha):
    shell.start_cluster([HostSpec()] * 3, ha=ha)
    host = shell.cluster.hosts["n3"]
    host.power_cut()
    shell.ok("node", "cordon", "n3", "--reason", "psu")  # Gossip still lists the host as alive.
    job = shell.submit("--image", IMAGE, "--constraint", "node=n3", "--", "exit", "0")
    shell.advance(60)
    assert cordon_of(shell, "n3") == (False, False, "psu")

    shell.start_hosts("n3")
    shell.advance(20)
    assert cordon_of(shell, "n3") == (False, False, "psu")
    assert shell.api().get_job(job).json()["state"] == "pending"

    shell.ok("node", "uncordon", "n3")
    shell.ok("wait", job)
    host.crash()
    shell.start_hosts("n3")
    shell.advance(10)
    assert cordon_of(shell, "n3") == (True, False, "")


@with_shell
def test_uncordon_of_a_running_host_outranks_a_stored_cordon_that_it_has_not_received(shell):
    shell.start_cluster([HostSpec()] * 3)
    hosts = shell.cluster.hosts
    hosts["n3"].crash()
    shell.advance(20)
    shell.ok("node", "cordon", "n3", "--reason", "psu")
    for name in ("n1", "n2"):
        hosts[name].crash()
    shell.advance(5)
    hosts["n3"].start()
    shell.advance(30)
    assert shell.call(shell.cluster.request, "n3", "POST", "/v1/nodes/n3/uncordon").is_success

    shell.start_hosts("n1", "n2")
    shell.advance(30)
    assert cordon_of(shell, "n3") == (True, False, "")


@with_shell
def test_setting_a_failed_host_down_requeues_its_jobs_without_high_availability(shell):
    shell.start_cluster([HostSpec()] * 3)
    shell.ok("settings", "set", "policy/default", "batch_lost_grace=1h")
    shell.ok("node", "cordon", "n1", "n2")
    job = shell.submit("--image", IMAGE, "--", "serve")
    shell.wait_for_task(job, "running")
    shell.ok("node", "uncordon", "n2")
    shell.cluster.hosts["n3"].power_cut()
    shell.advance(60)
    assert shell.attempts(job) == [1]

    shell.output("scontrol update NodeName=n3 State=DOWN Reason=psu")
    shell.advance(10)
    assert shell.attempts(job) == [1, 2]
