"""A node that was declared failed returns with an attempt that has been replaced."""

import pytest

from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually


@pytest.mark.parametrize("exits_by_itself", [False, True])
@with_shell
def test_outdated_attempt_is_stopped_and_its_result_ignored(shell: Shell, exits_by_itself: bool) -> None:
    shell.start_cluster([HostSpec(cpus=2), HostSpec(cpus=8), HostSpec(cpus=4)], ha=True)
    job = shell.submit("--constraint", "node!=n1", "--", "work")
    old_node = shell.wait_for_task(job, "running")["node"]
    (new_node,) = {"n2", "n3"} - {old_node}
    (outdated,) = shell.running(job)
    shell.cluster.network.partition([old_node], ["n1", new_node])
    shell.wait_for_task(job, "running", attempt=2, node=new_node)
    assert len(shell.running(job)) == 2
    if exits_by_itself:
        container = shell.cluster.hosts[old_node].containers[outdated.name]
        container.plan(shell.cluster.clock.now_s, Exit(exit_code=255))
        eventually("the outdated attempt exits", lambda: len(shell.running(job)) == 1)

    shell.cluster.network.heal()
    shell.wait_for_all_nodes()
    shell.advance(30)

    assert [run.attempt for run in shell.running(job)] == [2]
    assert shell.task(job)["state"] == "running"
    shell.finish(job)
    shell.wait_for_task(job, "succeeded", attempt=2, exit_code=0, node=new_node)
