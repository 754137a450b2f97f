"""Each ID that a command prints or receives affects only the job, element or step that it names."""

import re

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import with_shell

SBATCH = "sbatch --parsable --mem=100M -t 10 --wrap true"


def submit(shell, options):
    """Return a user's shell, and a job that has another node as its home."""
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    return ana.at("n2"), int(ana.output(f"{SBATCH} {options}"))


def printed_id(user, name):
    return re.match(r"JobId=(\d+)", user.output(f"scontrol show job {name}"))[1]


def queue(user, options=""):
    return sorted(user.output(f"squeue -h -r -o %K {options}").split())


@pytest.mark.parametrize("change", ["update TimeLimit=2 JobId=", "hold ", "show job "])
@with_shell
def test_printed_id_of_a_pending_element_selects_only_that_element(shell, change):
    ana, job = submit(shell, "-a 1-9:2 --begin=now+1hour")
    remaining = ["1", "3", "5", "7", "9"]
    for index, cancel in {"3": "scancel", "9": "scancel", "1": "scancel --me", "5": "fofoca cancel"}.items():
        ana.output(f"scontrol {change}{job}_{index}")
        element = printed_id(ana, f"{job}_{index}")
        assert ana.output(f"squeue -h -j {element} -o %i,%A") == f"{job}_{index},{element}"
        assert ana.output(f"sacct -nXP -j {element} -o jobid,jobidraw") == f"{job}_{index}|{element}"
        assert printed_id(ana, element) == element
        assert "share one priority" in ana.run(f"scontrol top {element}").err
        ana.output(f"scontrol update JobId={element} TimeLimit=1")
        assert ana.output("squeue -h -r -o %l").split().count("1:00") == 1
        ana.output(f"{cancel} {element}")
        remaining.remove(index)
        assert queue(ana) == remaining


@with_shell
def test_pending_element_keeps_its_id_and_can_be_a_dependency(shell):
    ana, job = submit(shell, "-a 1,4-5 --hold")
    element = printed_id(ana, f"{job}_4")
    follower = ana.output(f"{SBATCH} -d afterok:{element}")
    ana.output(f"scontrol release {element}")
    shell.advance(10)
    assert ana.output("squeue -h -t R -o %K,%A") == f"4,{element}"
    shell.finish(job)
    shell.advance(10)
    assert ana.output("squeue -h -t R -o %i") == follower


@with_shell
def test_first_id_of_an_element_selects_only_its_part_of_a_rerun(shell):
    ana, job = submit(shell, "-a 1-3")
    shell.advance(5)
    element = printed_id(ana, f"{job}_2")
    shell.finish(job)
    ana.ok("wait", job)
    ana.output(f"scontrol requeuehold {job}")
    rerun = ana.output("squeue -h -o %F")
    assert queue(ana, f"-j {element}") == ["2"]
    assert queue(ana, f"-j {printed_id(ana, element)}") == ["2"]
    assert ana.output(f"sacct -nXP -j {element} -o jobid").split() == [f"{job}_2", f"{rerun}_2"]
    ana.output(f"scontrol update JobId={element} TimeLimit=1")
    ana.output(f"scontrol release {job}")
    shell.advance(10)
    assert ana.output("squeue -h -o %l").split() == ["10:00", "1:00", "10:00"]
    assert ana.output(f"sstat -anP -j {element} -o jobid") == f"{rerun}_2.batch"
    ana.output(f"scontrol requeuehold {element}")
    shell.advance(40)
    assert queue(ana, "-t PD") == ["2"]
    ana.output(f"scancel --me {element}")
    assert queue(ana) == ["1", "3"]


@pytest.mark.parametrize("options", ["", "-u ana"])
@with_shell
def test_scancel_reports_a_malformed_id_and_cancels_only_the_valid_ones(shell, options):
    ana, kept = submit(shell, "--hold")
    for malformed in ("", "abc", f"{kept}_", "0.0", str(10**18), f"{'9' * 19}_1"):
        job = ana.output(f"{SBATCH} --hold")
        for valid in ("", job):
            result = ana.run(f"scancel {options} '{malformed}' {valid}")
            assert (result.code, result.err) == (1, f"scancel: error: Invalid job id {malformed}\n")
        assert ana.output("squeue -h -o %i") == str(kept)


@with_shell
def test_scancel_of_a_step_with_a_filter_leaves_the_job(shell):
    ana, job = submit(shell, "--hold")
    ana.run(f"scancel --me {job}.0")
    assert ana.output("squeue -h -o %i") == str(job)
    details = ana.output("squeue -h -o 'name=%j partition=%P'")
    assert ana.run(f"scancel -i {job}.0", stdin="n\n").out == f"Cancel step_id={job}.0 {details} [y/n]? "


@with_shell
def test_scancel_reports_that_nothing_is_left_to_cancel(shell):
    ana, job = submit(shell, "--hold")
    assert ana.run(f"scancel -iv {job}", stdin="y\n").err == f"scancel: Terminating job {job}\n"
    assert "already completing or completed" in ana.run(f"scancel -v {job}").err
    assert ana.run(f"scancel -i {job}").out == ""
    assert "No active jobs match" in ana.run("scancel -v --name=other").err


@with_shell
def test_id_of_an_archived_element_selects_its_rerun(shell):
    shell.start_cluster([HostSpec(config={"scheduler": {"history_jobs_max": 10}})])
    ana = shell.login("ana")
    job = ana.output(f"{SBATCH} -a 1-3 --hold")
    element = printed_id(ana, f"{job}_2")
    ana.output(f"scancel {job}")
    for _ in range(12):
        ana.output(f"scancel {ana.output(f'{SBATCH} --hold')}")
    shell.advance(15)
    assert ana.output(f"sacct -nXP -j {element} -o jobid") == f"{job}_2"
    ana.output(f"scontrol requeuehold {job}")
    assert queue(ana, f"-j {element}") == ["2"]
    ana.output(f"scancel {element}")
    assert queue(ana) == ["1", "3"]


@with_shell
def test_scancel_names_an_unknown_element(shell):
    ana, job = submit(shell, "-a 1-3 --hold")
    assert f"job id {job}_99: Invalid" in ana.run(f"scancel {job}_1 {job}_99 {job}_2").err
    assert queue(ana) == ["3"]
