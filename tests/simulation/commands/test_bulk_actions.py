"""Commands cancel, hold and release many jobs with few requests, and report the result of each job."""

import pytest

from node.api.jobs import job_actions
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.api_requests import HELD, listed, record_requests, request, submit
from tests.simulation.commands.shell import with_shell

HOSTS = [HostSpec(), HostSpec(cpus=2), HostSpec(cpus=8)]


def act(shell, action, *jobs, **options):
    body = {"action": action, "jobs": list(map(str, jobs))}
    return request(shell, "POST", "job-actions", body, **options)


@with_shell
def test_cancelled_backlog_takes_one_request_and_survives_the_loss_of_its_home(shell, monkeypatch):
    monkeypatch.setattr(job_actions, "JOBS_PER_EVENT", 7)
    shell.start_cluster(HOSTS, ha=True)
    for node in ("n1", "n2", "n3"):
        submit(shell, *[HELD] * 20, node=node)
    foreign = submit(shell, HELD, user="ben", node="n3")
    requests = record_requests(monkeypatch)
    shell.login("ana").output("scancel -u ana")
    assert requests == ["GET /v1/jobs", "POST /v1/job-actions"]
    shell.cluster.hosts["n3"].power_cut()
    assert listed(shell) == foreign


@with_shell
def test_each_job_has_the_result_of_a_single_request(shell):
    shell.start_cluster(HOSTS)
    own, finished, array = submit(shell, HELD, HELD, {**HELD, "array": "0-3"}, node="n2")
    (foreign,) = submit(shell, HELD, user="ben", node="n2")
    unreachable = submit(shell, HELD, HELD, node="n3")
    act(shell, "cancel", finished)
    shell.cluster.hosts["n3"].power_cut()
    shell.advance(60)
    jobs = [foreign, finished, *unreachable, 5_999, 6_999, f"{array}.9", f"{array}.x", f"{array}.1-2", own, own]
    results = act(shell, "hold", *jobs)
    assert [result.get("state") for result in results] == [None] * 8 + ["pending"] * 3
    for job, result in zip(jobs[:8], results, strict=False):
        single = shell.call(shell.cluster.request, "n1", "POST", f"/v1/jobs/{job}/hold", user="ana")
        assert result == {"job": str(job), "problem": single.json()}

    failed = shell.login("ana").run(f"scancel {unreachable[0]} {own}")
    assert failed.code != 0
    assert request(shell, "GET", f"jobs/{own}")["state"] == "cancelled"


@with_shell
def test_released_jobs_start_in_order_and_an_operators_hold_remains(shell):
    shell.start_cluster([HostSpec(cpus=4)])
    sizes = (1000, 2000, 3000, 1000)
    held, *jobs = submit(shell, *[{**HELD, "cpu_milli": size, "time_limit_s": 4000 - size} for size in sizes])
    shell.output(f"scontrol hold {held}")
    result = shell.login("ana")("job", "release", held, *jobs)
    assert result.code == 1
    assert "only an operator can release" in result.err
    shell.advance(5)
    assert [bool(shell.running(job)) for job in (held, *jobs[:2])] == [False, True, False]


@pytest.mark.parametrize("by_own_id", [False, True])
@with_shell
def test_commands_reach_the_rerun_of_a_finished_element(shell, by_own_id):
    shell.start_cluster([HostSpec()] * 2)
    array = int(shell.login("ana").output("sbatch --parsable --mem=16M -t 30 -a 0-2 --wrap true"))
    shell.advance(5)
    shell.finish(array, exit_code=1)
    shell.advance(5)
    ana = shell.login("ana").at("n2")
    element = ana.output(f"sacct -nXP -o jobidraw -j {array}_1") if by_own_id else f"{array}_1"
    ana.output(f"scontrol requeuehold {element}")
    ana.output(f"scontrol update job={element} timelimit=20")
    assert ana.output(f"squeue -h -o %t,%l -j {element}") == "PD,20:00"
    ana.output(f"scontrol release {element}")
    shell.advance(5)
    assert ana.output(f"sacct -nXP -o state -j {element}").split() == ["FAILED", "RUNNING"]
    assert ana.output(f"sacct -nXP -o state -j {array}_0").split() == ["FAILED"]
    ana.output(f"scontrol hold {element}")
    ana.output(f"scancel {array}_0")
    assert ana.output("squeue -h -o %t") == "R"
    ana.output(f"scancel 5999 {element}")
    assert listed(ana) == []


@with_shell
def test_commands_reach_the_rerun_of_an_archived_job(shell):
    def archive_finished_jobs():
        act(shell, "cancel", *submit(shell, *[HELD] * 12, user="ben"), user="ben")
        shell.advance(15)

    shell.start_cluster([HostSpec(config={"scheduler": {"history_jobs_max": 10}})])
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --wrap true"))
    shell.finish(job, exit_code=1)
    shell.advance(5)
    archive_finished_jobs()
    assert act(shell, "cancel", job) == [{"job": str(job), "state": "failed"}]
    ana.output(f"scontrol requeuehold {job}")
    assert "Invalid job id" in shell.login("ben").run(f"scancel {job}").err
    assert ana.output(f"sacct -nXP -o state -j {job}").split() == ["FAILED", "PENDING"]
    ana.output(f"scancel {job}")
    archive_finished_jobs()
    assert ana.output(f"sacct -nXP -o state -j {job}").split()[:2] == ["FAILED", "CANCELLED"]
