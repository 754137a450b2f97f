"""Commands accept jobs at the documented limits, and refuse larger ones with a short message."""

import pytest

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.waiting import eventually


def refusal(shell, line):
    result = shell.run(line)
    assert result.code != 0
    assert len(result.err) < 600
    return result.err


@with_shell
def test_dependencies_on_another_home_are_checked_together(shell):
    shell.start_cluster([HostSpec()] * 2)
    array = int(shell.login("ana").at("n1").output("sbatch --parsable -H -a 1-400 --wrap true"))
    ana = shell.login("ana").at("n2")
    elements = ":".join(str(array + 1000 * number) for number in range(1, 400))
    result = ana.ok("submit", "--dependency", f"afterok:{elements}:9000001", "--image", IMAGE, "true")
    assert result.err.count("no such job") == 1
    assert "afterok:9000001" in result.err


@with_shell
def test_largest_lists_of_indices_and_dependencies(shell):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    ana = shell.login("ana")
    indices = [str(index) for index in range(0, 20_002, 2)]
    array = ana.at("n1").output(f"sbatch --parsable -H -a {','.join(indices)} --wrap true")
    elements = [f"{array}_{index}" for index in indices]
    assert "10,000 dependencies" in refusal(ana, f"sbatch -d afterany:{':'.join(elements)} --wrap true")
    (ana.home / "merge.sh").write_text(f"#!/bin/sh\n#SBATCH -d afterany:{':'.join(elements[1:])}\ntrue\n")
    merge = int(ana.at("n2").output("sbatch --parsable merge.sh"))
    assert "and 9,995 more" in ana.output(f"fofoca job explain {merge}")
    shell.cluster.hosts["n2"].destroy()
    ana.output(f"scancel {array}")
    assert eventually("the merge runs", lambda: shell.running(merge))


@with_shell
def test_largest_workflow(shell):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    steps = [f'[jobs.s{number}]\ncommand = ["true"]\nneeds = "s{number - 1}"\n' for number in range(1, 10_000)]
    (shell.home / "flow.toml").write_text('[jobs.s0]\ncommand = ["serve"]\n' + "".join(steps))
    shell.ok("submit", "--image", IMAGE, "--file", "flow.toml")
    (first,) = shell.ok("job", "ls", "--name", "s0", "--json").json
    (last,) = shell.ok("job", "ls", "--name", "s9999", "--json").json
    shell.finish(first["id"], 1)
    shell.wait_for_task(last["id"], "cancelled")
    assert len(shell.ok("job", "rerun", "--failed", first["id"]).out.split()) == 10_000


@pytest.mark.parametrize(("option", "count"), [("--publish {}", 256), ("--tmpfs /t{}:1M", 64)])
@with_shell
def test_options_are_refused_past_their_limits(shell, option, count):
    shell.start_cluster([HostSpec()])
    options = " ".join(option.format(number + 1) for number in range(count + 1))
    assert f"at most {count}" in refusal(shell, f"fofoca submit --image {IMAGE} {options} true")
