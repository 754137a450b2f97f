"""`POST /v1/what-if` agrees with the command, and runs one bounded forecast at a time.

A child process cannot run in virtual time, so its code runs in the agent. `test_console_capacity.py` runs the child.
"""

from typing import Any

import pytest
import trio

from scheduler import snapshot
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.simulation.edges import what_if as child
from tests.simulation.edges.power import CONFIG


def post(shell: Shell, **changes: object) -> Any:
    return shell.call(shell.cluster.request, "n1", "POST", "/v1/what-if", json=changes)


def start_with_backlog(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2)] * 2)
    for node in ("n1", "n2") * 3:
        shell.at(node).submit("--image", IMAGE, "--cpu", "2", "--time", "1h", "--", "serve")
    shell.advance(10)


@with_shell
def test_forecast_agrees_with_the_command(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "JOBS_PER_PAGE_MAX", 2)
    start_with_backlog(shell)
    for changes, options in (
        ({"add": {"n2": 2}}, "--add 2xn2"),
        ({"remove": ["n2"]}, "--remove n2"),
        ({"cpu_ratio": 2, "memory_ratio": 1}, "--overcommit 2:1"),
    ):
        result = post(shell, **changes).json()
        printed = shell.ok("sim", "what-if", *options.split(), "--json").json
        for side in ("now", "then"):
            waits_s = [job["last_s"] for job in printed[side]["jobs"]]
            expected = {
                "started_jobs": 4,
                "unstarted_jobs": 0,
                "mean_wait_s": sum(waits_s) / 4,
                "longest_wait_s": max(waits_s),
            }
            assert result[side] == pytest.approx(expected, abs=2), options
        assert (result["then"]["mean_wait_s"] > result["now"]["mean_wait_s"]) == ("remove" in changes)
        assert (result["displaced"], result["complete"]) == (len(printed["then"]["moved"]), True)


@pytest.mark.slow
@with_shell
def test_forecast_counts_sleeping_hosts_and_names_silent_ones(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config=CONFIG)] * 4, ha=True)
    shell.ok("settings", "set", "power/default", "enabled=true", "idle=20s", "stop_timeout=5s")
    shell.advance(90)
    assert shell.nodes()["n4"]["state"] == "asleep"
    assert post(shell, add={"n4": 1}).json()["missing"] == []
    shell.cluster.hosts["n3"].crash()
    response = post(shell, remove=["n4"])
    assert response.json()["missing"] == shell.ok("sim", "what-if", "--json").json["missing"] == ["n3"]
    assert response.headers["x-fofoca-missing"] == "n3"


@with_shell
def test_bad_input_is_refused(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    for changes, text in (
        ({"add": {"n9": 1}}, "Use one of n1."),
        ({"add": {"n1": 0}}, "add"),
        ({"add": {"n1": 10**9}}, "A cluster can have at most"),
        ({"remove": ["n9"]}, "Use one of n1."),
        ({"cpu_ratio": 0}, "from 0.001 to 100"),
        ({"ratio": 2}, "ratio"),
    ):
        response = post(shell, **changes)
        assert (response.status_code, text in response.json()["detail"]) == (400, True), response.text


@with_shell
def test_one_forecast_runs_at_a_time_and_has_a_time_limit(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    start_with_backlog(shell)
    responses = []

    async def send(delay_s: float) -> None:
        await trio.sleep(delay_s)
        responses.append(await shell.cluster.request("n1", "POST", "/v1/what-if", json={}))

    async def send_two() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, 0)
            nursery.start_soon(send, 5)

    monkeypatch.setattr(child, "DELAY_S", 1000)
    shell.call(send_two)
    assert [response.status_code for response in responses] == [503, 413]
    assert "is computing a forecast for" in responses[0].text
    assert "`fofoca sim what-if`" in responses[1].text
    monkeypatch.setattr(child, "DELAY_S", 0)
    monkeypatch.setattr(child, "CHILD_LIMIT_S", 0)
    partial = post(shell).json()
    assert (partial["complete"], {job["then"] for job in partial["jobs"]}) == (False, {"not yet"})


@with_shell
def test_headline_sets_apart_the_jobs_that_start_in_neither_forecast(shell: Shell) -> None:
    start_with_backlog(shell)
    job = shell.submit("--image", IMAGE, "--constraint", "rack=none", "--", "serve")
    shell.advance(10)
    answer = post(shell, add={"n1": 1}).json()["headline"].partition("? ")[2]
    assert answer == f"All except those of job {job}, which do not start on today's cluster either."
    shell.submit("--image", IMAGE, "--constraint", "node=n2", "--", "serve")
    shell.advance(10)
    assert "? No (" in post(shell, remove=["n2"]).json()["headline"]


@with_shell
def test_forecast_says_that_it_requeues_the_tasks_of_a_silent_node(shell: Shell) -> None:
    shell.start_cluster([HostSpec()] * 2)
    shell.wait_for_task(shell.submit("--image", IMAGE, "--constraint", "node=n2", "--", "serve"), "running")
    assert "n2" not in str(post(shell).json()["assumed"])
    shell.cluster.hosts["n2"].crash()
    assumption = "the tasks on n2, which did not respond, stop running and count as waiting (1 in all)"
    assert assumption in post(shell).json()["assumed"]


@pytest.mark.parametrize("ha", [False, True])
@with_shell
def test_forecast_works_while_a_host_is_failed(shell: Shell, ha: bool) -> None:
    shell.start_cluster([HostSpec(cpus=2)] * 3, ha=ha)
    small = ("--image", IMAGE, "--cpu", "100m")
    shell.ok("service", "deploy", "db", *small, "--volume", "data:/data", "--constraint", "node=n2", "--", "serve")
    shell.ok("service", "deploy", "each", *small, "--global", "--", "serve")
    for node in ("n1", "n2", "n3") * 2:
        shell.at(node).submit("--image", IMAGE, "--cpu", "1", "--time", "1h", "--array", "1-2", "--", "serve")
    shell.advance(10)
    shell.cluster.hosts["n2"].power_cut()
    for wait_s in (20, 200):
        shell.advance(wait_s)
        result = post(shell, add={"n1": 1}).json()
        assert result["then"]["mean_wait_s"] < result["now"]["mean_wait_s"]
