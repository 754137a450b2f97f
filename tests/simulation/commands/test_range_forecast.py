"""A forecast includes the tasks that run in ranges."""

from sim.planning.live_snapshot import read_live
from sim.planning.what_if import Changes, what_if
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import with_shell


@with_shell
def test_tasks_in_ranges_are_displaced_and_the_rest_start(shell, tmp_path):
    shell.start_cluster([HostSpec(cpus=2)] * 2)
    shell.ok(*["submit", "--cpu", "1", "--time", "10s", "--array", "0-199", "--image", "busybox", "--", "sleep", "0.2"])
    shell.advance(3)
    shell.ok("sim", "snapshot", "-o", tmp_path / "live.json")
    live = read_live(tmp_path / "live.json")
    assert not any(job.tasks for node in live.nodes for job in node.jobs), "all tasks must be in ranges"
    baseline, changed = what_if(live, Changes(remove=["n2"]))
    assert baseline.waits[0].started == baseline.waits[0].waiting
    assert [load.tasks for load in baseline.loads] == [2, 2]
    assert not baseline.moved
    assert [(task.was, task.now) for task in changed.moved] == [("n2", "n1")] * 2
