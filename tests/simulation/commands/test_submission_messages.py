"""A submission's warnings and errors state what happened and what to do."""

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell


@with_shell
def test_workflow_file_warns_once_about_each_small_bare_time(shell):
    shell.start_cluster([HostSpec()])
    own_times = {"a": "", "b": "", "c": "time = 2\n", "d": 'time = "3s"\n'}
    steps = "".join(f'[jobs.{name}]\ncommand = ["true"]\n{time}' for name, time in own_times.items())
    (shell.home / "flow.toml").write_text(f"[defaults]\ntime = 20\n{steps}")
    printed = shell.ok("submit", "--image", IMAGE, "--file", "flow.toml").err
    assert printed.count("is in seconds") == 2
    assert "Write 20m for minutes" in printed
    assert "Write 2m for minutes" in printed


@with_shell
def test_node_without_a_quorum_reports_that_nothing_was_submitted(shell):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    shell.cluster.network.partition(["n3"], ["n1", "n2"])
    shell.advance(20)
    refused = shell.at("n3").run(f"fofoca submit --image {IMAGE} -- true")
    assert refused.code != 0
    assert "Nothing was changed. Try again later, or use another node." in refused.err
