"""Lists, explanations, reruns and completion agree with each other, also for archived jobs and failed hosts."""

import click

from fofoca_cli.commands.files import rerun
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.api_requests import HELD, SMALL, request, submit
from tests.simulation.commands.shell import with_shell
from tests.simulation.support.archives import HOST, QUICK, run_jobs, segment_files

FAILING = {**QUICK, "argv": ["exit", "3"], "memory_bytes": 64 << 20}


@with_shell
def test_job_that_waits_for_a_reservation_to_expire_is_schedulable(shell):
    shell.start_cluster([HostSpec()] * 2)
    shell.output("fofoca node reserve course --nodes n1 --for 1h --user ben")
    waiting = shell.submit("--constraint", "node=n1", "serve")
    oversized = shell.submit("--constraint", "node=n1", "--cpu", "900", "serve")
    shell.advance(5)
    explanation = shell.api().explain_job(waiting).json()
    assert not explanation.get("unschedulable")
    assert explanation["place"] == 1
    assert "reservation course" in explanation["summary"]
    assert "Unschedulable: the job requests 900 cores" in shell.output(f"fofoca job explain {oversized}")


@with_shell
def test_explanation_before_a_failover_blames_only_the_home_node(shell):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    large = {**SMALL, "cpu_milli": 3000, "constraints": ["node=n2"]}
    jobs = submit(shell, large, node="n3")
    shell.advance(3)
    jobs += submit(shell, large, HELD, node="n3")
    shell.advance(3)
    shell.cluster.hosts["n3"].power_cut()
    running, waiting, held = [request(shell, "GET", f"jobs/{job}/explain")["summary"] for job in jobs]
    assert waiting == "1 task waiting: its home node, n3, is not responding"
    assert running == "all tasks are placed on n2; its home node, n3, is not responding"
    assert "held" in held


@with_shell
def test_list_search_and_failure_groups_agree_before_and_after_archiving(shell):
    shell.start_cluster([HOST])
    array = int(shell.login("ana").output("sbatch --parsable --mem=100M -J sweep -a 1-2 --wrap true"))
    shell.advance(5)
    shell.finish(array, exit_code=3)
    submit(shell, HELD, SMALL, QUICK)
    shell.advance(5)
    api = shell.api()
    (row,) = api.list_jobs(ids=str(array)).json()
    element = max(task["job_id"] for task in api.get_job(array).json()["tasks"])
    queries = [{"owner": "ana"}, {"name": "sweep"}, {"state": "failed,pending"}, {"ids": str(element)}]
    for parameter in ("since", "until", "active_since"):
        queries += [{parameter: row["submitted_unix_s"]}, {parameter: row["submitted_unix_s"] + 1}]

    def assert_agreement():
        for query in queries:
            listed = [job["id"] for job in api.list_jobs(**query).json()]
            assert [job["id"] for job in api.search_jobs(**query).json()["jobs"]] == listed != [], query
        assert request(shell, "GET", f"search?ids={element}", user="ben")["total"]["jobs"] == 0

    assert_agreement()
    failures = request(shell, "GET", f"jobs/{array}/failures")
    assert failures["count"] == 2
    shell.call(run_jobs, shell.cluster, "n1")
    assert segment_files(shell.cluster, "n1")
    assert_agreement()
    assert request(shell, "GET", f"jobs/{array}/failures") == failures


@with_shell
def test_rerun_keeps_earlier_changes_and_warns_if_it_lacks_a_requested_one(shell):
    shell.start_cluster([HostSpec()])
    (job,) = submit(shell, {**FAILING, "time_limit_s": 300})
    shell.advance(5)
    assert not shell.ok("job", "rerun", job, "--failed", "--memory", "200M", "--time", "1h").err
    shell.advance(5)
    asked = request(shell, "GET", f"jobs/{int(shell.ok('job', 'rerun', job, '--failed').out)}")["asked"]
    assert (asked["memory_bytes"] >> 20, asked["time_limit_s"]) == (200, 3600)
    shell.advance(5)
    mistyped = int(shell.ok("job", "rerun", job, "--failed", "--memory", "900G").out)
    assert f"fofoca job cancel {mistyped}" in shell.ok("job", "rerun", job, "--failed", "--memory", "900M").err
    shell.ok("job", "cancel", mistyped)
    assert not shell.ok("job", "rerun", job, "--failed", "--memory", "900M").err


@with_shell
def test_workflow_rerun_changes_the_memory_of_one_step(shell):
    shell.start_cluster([HostSpec()])
    steps = {"prepare": {"job": QUICK}, "solve": {"job": FAILING}, "plot": {"job": FAILING, "needs": ["solve"]}}
    accepted = request(shell, "POST", "workflows", {"jobs": steps})
    jobs = accepted["jobs"]
    shell.advance(5)
    refused = shell.run(f"fofoca job rerun {jobs['prepare']} --failed --memory 200M")
    assert "such as solve" in refused.err
    for options in ("--memory 200M", ""):
        ids = shell.output(f"fofoca job rerun {jobs['solve']} --failed {options}").split()
        assert [request(shell, "GET", f"jobs/{job}")["asked"]["memory_bytes"] >> 20 for job in ids] == [200, 64]
        shell.advance(5)
    assert "whole workflow" in shell.run(f"fofoca job rerun {accepted['workflow']} --memory 200M").err


@with_shell
def test_empty_list_reports_an_unknown_partition_or_node(shell):
    shell.start_cluster([HostSpec()])
    shell.output("fofoca settings set partition/gpu constraints=node=n1")
    assert "no partition gpuu" in shell.ok("job", "ls", "--partition", "gpuu").err
    assert "no node n9" in shell.ok("job", "ls", "--node", "n9", "--count-by", "owner").err
    assert not shell.ok("job", "ls", "--node", "n1", "--partition", "gpu").err


@with_shell
def test_backlog_does_not_hide_finished_jobs_from_the_completion_of_rerun(shell, monkeypatch):
    shell.start_cluster([HostSpec()])
    failed, _ = submit(shell, FAILING, HELD)
    shell.advance(5)
    monkeypatch.setattr("fofoca_cli.support.connect.agents", shell.api)
    monkeypatch.setattr("fofoca_cli.names.SHOWN_MAX", 1)
    completions = rerun.params[0].shell_complete(click.Context(rerun), "")
    assert [completion.value for completion in completions] == [str(failed)]


@with_shell
def test_crash_is_no_reason_for_a_shorter_time_limit(shell):
    shell.start_cluster([HostSpec()])
    failed, succeeded = submit(shell, {**FAILING, "time_limit_s": 86400}, {**QUICK, "time_limit_s": 86400})
    shell.advance(5)
    assert "shorter limits" in shell.output(f"fofoca job show {succeeded}")
    assert "shorter limits" not in shell.output(f"fofoca job show {failed}")
