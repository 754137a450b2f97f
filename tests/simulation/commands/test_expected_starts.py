"""Agents forecast start times on demand, and serve only those that are still valid."""

import pytest

from fofoca.errors import ApiProblem
from fofoca_cli.support.expected_starts import describe_expected_start
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

RUN_S = 100
JOB = {"argv": ["sleep", str(RUN_S)], "image": "busybox", "cpu_milli": 3000, "time_limit_s": 3600}
SMALL = HostSpec(cpus=1)


def submit(shell: Shell, **fields: object) -> int:
    return shell.api().submit_job(JOB | fields).json()["id"]


def forecast(shell: Shell, *ids: int) -> dict:
    return shell.api().get_queue_starts(ids=",".join(map(str, ids))).json()


def starts(shell: Shell, *ids: int) -> dict[int, float]:
    return {row["job"]: row["start_in_s"] for row in forecast(shell, *ids)["jobs"]}


@with_shell
def test_forecast_uses_history_and_omits_changed_and_foreign_jobs(shell: Shell) -> None:
    shell.start_cluster([SMALL, HostSpec(cpus=4)])
    ana = shell.with_token("ana").at("n2")
    eve = shell.with_token("eve")
    ana.ok("wait", submit(ana))
    _, head, second, third = (submit(ana) for _ in range(4))
    dependent = submit(ana.at("n1"), queueing={"after": [{"kind": "afterok", "job": third}]})
    assert describe_expected_start(ana.api(), second).startswith("being calculated")
    shell.advance(3)
    expected = {head: RUN_S, second: 2 * RUN_S, third: 3 * RUN_S, dependent: 4 * RUN_S}
    assert starts(ana) == pytest.approx(expected, abs=10)
    assert "in about 3m (likely " in ana.ok("job", "explain", second).out
    assert "N/A" not in ana.output("squeue --start -h -o %S")
    assert starts(eve) == starts(eve, head) == {}
    assert forecast(eve, head)["status"] == forecast(eve, 999_002)["status"]

    ana.ok("job", "hold", head)
    ana.ok("job", "update", second, "--time", "30m")
    assert starts(ana).keys() == {third, dependent}
    eventually("the changed job has a new forecast", lambda: second in starts(ana))
    assert head not in starts(ana)

    shell.cluster.hosts["n1"].power_cut()
    eventually("n2 leads", lambda: ana.nodes()["n1"]["state"] == "failed")
    eventually("the new leader has a forecast", lambda: third in starts(ana))


@with_shell
def test_forecast_reads_the_archive_and_limits_its_cost(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"scheduler": {"history_jobs_max": 10}})])
    shell.ok("wait", submit(shell))
    eve = shell.with_token("eve")
    for _ in range(11):
        submit(eve, argv=["exit", "0"])
    shell.advance(90)
    submit(shell)
    waiting = submit(shell)
    assert eventually("a forecast exists", lambda: starts(shell))[waiting] == pytest.approx(RUN_S, abs=10)
    refreshes = 0
    for _ in range(20):
        job = submit(shell)
        forecast(shell, job)
        shell.advance(2)
        refreshes += job in starts(shell, job)
    assert 1 <= refreshes <= 4


@with_shell
def test_late_job_never_has_a_start_in_the_past(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    shell.ok("wait", submit(shell))
    submit(shell, argv=["sleep", "3000"])
    job = submit(shell)
    shell.advance(eventually("a forecast exists", lambda: starts(shell))[job] + 20)
    (row,) = forecast(shell, job)["jobs"]
    assert 0 == row["earliest_in_s"] < row["start_in_s"] < row["latest_in_s"]


@with_shell
def test_forecast_can_be_turned_off(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"api": {"expected_starts": False}})])
    *_, job = (submit(shell) for _ in range(3))
    assert forecast(shell, job)["status"] == "off"
    assert describe_expected_start(shell.api(), job) == ""
    with pytest.raises(ApiProblem, match="job ID"):
        shell.api().get_queue_starts(ids="1001,x")


@with_shell
def test_forecast_is_discarded_when_a_partition_loses_or_regains_its_nodes(shell: Shell) -> None:
    shell.start_cluster([SMALL, HostSpec(cpus=4)])
    *_, job = (submit(shell) for _ in range(3))
    eventually("a forecast exists", lambda: starts(shell))

    shell.ok("node", "cordon", "n2")
    shell.advance(2)
    assert starts(shell, job) == {}
    eventually("the job has no node", lambda: starts(shell, job) == {job: None})

    shell.ok("node", "uncordon", "n2")
    shell.advance(2)
    assert starts(shell, job) == {}
    eventually("the job has a start again", lambda: starts(shell, job).get(job))

    shell.cluster.hosts["n2"].power_cut()
    eventually("n2 has failed", lambda: shell.nodes()["n2"]["state"] == "failed")
    assert starts(shell, job) == {}
