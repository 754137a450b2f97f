"""Arrays with a task for each line or row of a file."""

import pytest

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell

SMALL = ("--image", IMAGE, "--cpu", "100m", "--memory", "16M")


def submit(shell, table, *words):
    path = shell.home / "table.csv"
    path.write_text(table)
    return shell("submit", *SMALL, "--each-row", path, *words)


@with_shell
def test_failed_rows_are_named_and_rerun_after_the_loss_of_their_home(shell):
    shell.start_cluster([HostSpec(), HostSpec(cpus=2), HostSpec(cpus=8)], ha=True)
    job = int(submit(shell, "code,city\n0,Recife\n3,São Paulo\n0,Natal\n4,Belém\n", "--", "exit", "{code}").out)
    assert shell("job", "wait", job).code != 0
    shell.advance(60)  # The image is replicated meanwhile.
    shell.cluster.hosts["n1"].power_cut()
    shell.advance(60)
    other = shell.at("n2")
    failed = [line for line in other.ok("job", "show", job).out.splitlines() if line.split()[1:2] == ["failed"]]
    assert [line.partition("code=")[2] for line in failed] == ["3 city='São Paulo'", "4 city='Belém'"]
    rerun = int(other.ok("job", "rerun", job, "--failed").out)
    other("job", "wait", rerun)
    results = {task["index"]: (task["exit_code"], task["row"]["city"]) for task in other.job(rerun)["tasks"]}
    assert results == {1: (0, "Recife"), 2: (3, "São Paulo"), 3: (0, "Natal"), 4: (4, "Belém")}


@with_shell
def test_nodes_receive_only_their_own_rows_as_text(shell):
    shell.start_cluster([HostSpec(cpus=2), HostSpec(cpus=8)])
    values = ["a b; $(reboot)", "{name}", "'", *(f"value-{number}" for number in range(200))]
    table = "name\n" + "\n".join(values)
    job = int(submit(shell, table, "--array", "1-3", "--", "serve", "--name={name}", "{}", "{{name}}", "${name}").out)
    shell.advance(5)
    shell.ok("job", "update", job, "--cpu", "200m")
    allocations = [run.allocation for run in shell.running(job)]
    assert len(allocations) == 3
    for allocation in allocations:
        value = values[allocation.id.index - 1]
        assert allocation.spec.argv == ("serve", f"--name={value}", value, "{name}", "${name}")
        assert dict(allocation.spec.env)["FOFOCA_ROW_name"] == value
        assert allocation.spec.rows is None


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--", "run", "{rtae}"), "The placeholders are {rate}, {years}."),
        (("--", "run", "{}"), "There is no such column."),
        (("--", "sh", "-c", "run {rate}"), '"$FOFOCA_ROW_rate"'),
        (("--", "env", "A=1", "/bin/bash", "-eo", "pipefail", "-c", "run {rate}"), '"$FOFOCA_ROW_rate"'),
        (("--", "python3", "-uc", "print({rate})"), '"$FOFOCA_ROW_rate"'),
        (("--array", "0-1", "--", "run"), "numbered from 1 to 2"),
        (("--artifact", "{rate}.txt", "--", "run"), "Placeholders work only in the command,"),
        (("--kind", "service", "--", "run"), "Only a batch job"),
        (("--array", "%1", "--", "sh", "-c", "awk '{print}' $1", "sh", "{rate}"), ""),
        (("--", "python3", "train.py", "-c", "{rate}", '{"json": 1}'), ""),
    ],
)
@with_shell
def test_placeholder_that_cannot_work_is_refused(shell, words, message):
    shell.start_cluster([HostSpec()])
    result = submit(shell, "rate,years\n3,10\n5,20\n", *words)
    assert result.code == (2 if message else 0), result.err
    assert message in result.err
