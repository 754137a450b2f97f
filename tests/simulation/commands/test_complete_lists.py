"""Commands give complete results with more items than a page, a cache or a timeout covers."""

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.api_requests import HELD, SMALL, listed, record_failed_step, request, submit
from tests.simulation.commands.shell import with_shell


@with_shell
def test_list_that_exceeds_one_call_is_complete_after_a_clock_change(shell, monkeypatch):
    shell.start_cluster([HostSpec()] * 2)
    remote = shell.login("ana").at("n2")
    assert listed(remote) == []
    first = submit(shell, *[HELD] * 100)
    shell.cluster.jump_wall_clock(-5)
    second = submit(shell, *[HELD] * 100)
    foreign = submit(shell, HELD, user="ben")
    monkeypatch.setattr("node.peers.rpc.BODY_BYTES_MAX", 30_000)
    monkeypatch.setattr("node.api.jobs.home_lists.FIRST_PAGE_BYTES", 2_000)
    monkeypatch.setattr("node.api.jobs.home_lists.PAGE_BYTES", 10_000)
    assert listed(remote) == first + second
    assert listed(shell.at("n2"), "squeue -h -o %i -u ben") == foreign
    newest = request(shell, "GET", "jobs?order=newest&limit=150", node="n2")
    assert [job["id"] for job in newest] == (second + first)[::-1][:150]


@pytest.mark.parametrize("ha", [False, True])
@with_shell
def test_list_during_a_home_outage_has_the_newest_job(shell, ha):
    shell.start_cluster([HostSpec(), HostSpec(cpus=2), HostSpec(cpus=8)], ha=ha)
    remote = shell.login("ana").at("n2")
    assert listed(remote) == []
    jobs = submit(shell, HELD, node="n3")
    if ha:
        shell.cluster.hosts["n3"].power_cut()
    else:
        shell.cluster.hosts["n3"].crash()
        shell.cluster.hosts["n3"].start()
    assert listed(remote) == jobs


@with_shell
def test_explanation_covers_all_tasks(shell, monkeypatch):
    monkeypatch.setattr("scheduler.home.explain.TASKS_SHOWN", 1)
    shell.start_cluster([HostSpec()] * 2)
    running, held = submit(shell, {**SMALL, "array": "0-1", "cpu_milli": 3000}, {**HELD, "array": "0-299"})
    request(shell, "DELETE", f"jobs/{held}.0-119")
    shell.advance(5)
    assert "all tasks are placed on n1, n2" in shell.output(f"fofoca job explain {running}")
    explained = request(shell, "GET", f"jobs/{held}.0-249/explain")
    assert (explained["summary"], explained["pending_tasks"]) == ("120 cancelled, 130 pending", 130)


@pytest.mark.slow
@with_shell
def test_sacct_reports_the_steps_of_every_job(shell, monkeypatch):
    record_failed_step(monkeypatch, 0)
    shell.start_cluster([HostSpec(cpus=256)])
    ana = shell.login("ana")
    for _ in range(201):
        ana.output("sbatch --mem=16M --wrap true")
    shell.advance(20)
    assert ana.output("sacct -nXP -o derivedexitcode").split() == ["7:0"] * 201


@with_shell
def test_sacct_reports_the_steps_of_every_element_and_warns_about_lost_ones(shell, monkeypatch):
    record_failed_step(monkeypatch, 2_000)
    shell.start_cluster([HostSpec(cpus=8)])
    ana = shell.login("ana")
    job = ana.output("sbatch --parsable --mem=16M -a 0-4 --wrap true")
    shell.advance(5)
    assert "had more steps than are stored" in ana.run("sacct").err
    monkeypatch.setattr("scheduler.queries.job_views.TASKS_LISTED_MAX", 2)
    monkeypatch.setattr("node.api.tasks.steps.TASKS_PER_CALL", 2)
    assert [report["task"] for report in request(shell, "GET", f"jobs/{job}/steps")] == [0, 1, 2, 3, 4]


@with_shell
def test_queue_is_read_beyond_its_first_page(shell, monkeypatch):
    monkeypatch.setattr("fofoca_cli.slurm.agent_client.QUEUED_PER_PAGE", 3)
    shell.start_cluster([HostSpec()] * 2)
    jobs = submit(shell, *[{**SMALL, "cpu_milli": 3000}] * 10)
    shell.advance(5)
    shell.login("ana").output(f"scontrol top {jobs[-1]}")
    shell.advance(5)
    monkeypatch.setattr("node.api.jobs.job_list.IDS_MAX", 3)
    queue = request(shell, "GET", "queue?asked=1", node="n2")["jobs"]
    assert queue[0]["job"] == jobs[-1]
    assert [row["asked"]["cpu_milli"] for row in queue] == [3000] * 8


@with_shell
def test_transactions_are_read_beyond_their_first_page(shell, monkeypatch):
    monkeypatch.setattr("fofoca_cli.slurm.agent_client.EVENTS_PER_PAGE", 2)
    shell.start_cluster([HostSpec()])
    names = [f"partition/p{number}" for number in range(5)]
    for name in names:
        shell.ok("settings", "set", name, "tier=1")
    shell.advance(5)
    assert shell.output("sacctmgr -nP show transaction format=where").split()[-5:] == names


@with_shell
def test_job_is_found_by_name_behind_a_page_of_services(shell, monkeypatch):
    monkeypatch.setattr("fofoca_cli.job_names.JOBS_PER_PAGE", 2)
    shell.start_cluster([HostSpec()])
    job, *_ = submit(shell, HELD, *[{**SMALL, "kind": "service"}] * 3)
    assert shell.login("ana").ok("job", "show", "last", "--json").json["id"] == job


@with_shell
def test_sreport_warns_about_a_failed_home(shell):
    shell.start_cluster([HostSpec()] * 2)
    shell.cluster.hosts["n2"].power_cut()
    assert "no response from n2" in shell.run("sreport cluster Utilization").err


@with_shell
def test_requested_nodes_exclude_those_of_the_partition(shell):
    shell.start_cluster([HostSpec()] * 2)
    shell.ok("settings", "set", "partition/main", "constraints=node in (n1, n2)", "default=true")
    shell.ok("settings", "set", "partition/one", "constraints=node in (n2)")
    ana = shell.login("ana")
    for options, expected in {"": "(null)", "-w n1": "n1", "-p one": "(null)", "-p one -w n2": "n2"}.items():
        job = ana.output(f"sbatch --parsable --hold {options} --wrap true")
        assert f"ReqNodeList={expected} " in ana.output(f"scontrol show job {job}")


@with_shell
def test_summary_shows_running_tasks_behind_the_first_page(shell, monkeypatch):
    monkeypatch.setattr("fofoca_cli.commands.jobs.table_width", lambda wide: 120)
    shell.start_cluster([HostSpec()])
    (job,) = submit(shell, {**HELD, "array": "0-1500"})
    request(shell, "POST", f"jobs/{job}.1234/release")
    shell.advance(5)
    assert "1234" in shell.ok("job", "show", job).out


@with_shell
def test_held_element_is_shown_as_held_while_it_waits_for_its_counterpart(shell):
    shell.start_cluster([HostSpec()])
    ana = shell.login("ana")
    first = ana.output("sbatch --parsable --hold -a 0-1 --wrap true")
    second = ana.output(f"sbatch --parsable -a 0-1 -d aftercorr:{first} --wrap true")
    ana.output(f"scontrol hold {second}_1")
    assert ana.output(f"squeue -h -r -j {second} -o %K:%r").split() == ["0:Dependency", "1:JobHeldUser"]
