"""`fofoca sim compare` with the running cluster as a side."""

from tests.simulation.commands.shell import with_shell
from tests.simulation.host import HostSpec

HISTORY = """\
JobIDRaw|User|Submit|ElapsedRaw|TimelimitRaw|AllocTRES
1|ana|1800000000|36000|600|cpu=4,node=1
2|ana|1800002000|3600|60|cpu=4,node=1
"""


@with_shell
def test_comparison_reads_the_running_cluster_and_leaves_it_unchanged(shell, tmp_path, monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda _pid: {0})  # A process pool cannot stop in virtual time.
    history = tmp_path / "history"
    history.write_text(HISTORY)
    snapshot = tmp_path / "snapshot.json"
    shell.start_cluster([HostSpec()] * 2)
    shell.ok("sim", "snapshot", "-o", snapshot)
    assert "The mean wait rises" in shell.output(f"fofoca sim compare {history} live --set user/ana cpu_max=4")
    assert "ana" not in shell.output("fofoca settings show --json")
    shell.ok("node", "drain", "n2")
    assert "The mean wait rises" in shell.output(f"fofoca sim compare {history} {snapshot} live")
