"""Every way to run an element again preserves its array, and Slurm's commands follow the rerun."""

from dataclasses import replace

import pytest
from msgspec import structs

from node.containers.allocations.slurm_variables import file_values, slurm_variables
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell

SHAPE = ("SLURM_ARRAY_TASK_COUNT", "SLURM_ARRAY_TASK_MIN", "SLURM_ARRAY_TASK_MAX", "SLURM_ARRAY_TASK_STEP")


def latest(shell):
    """Return the latest allocation of element 3."""
    shell.advance(10)
    runs = [run for run in shell.cluster.runs() if run.index == 3]
    return max(runs, key=lambda run: run.started_unix_s).allocation


def variables(allocation):
    return slurm_variables(allocation, "node", "cluster")


def array_with_cancelled_element(shell, indices="1-7:2"):
    shell.start_cluster([HostSpec(cpus=2), HostSpec(cpus=8)])
    ana = shell.login("ana")
    job = int(ana.output(f"sbatch --parsable --mem=100M -a {indices} --wrap true"))
    first = latest(shell)
    ana.output(f"scancel {job}_3")
    shell.advance(40)
    shell.finish(job)
    shell.advance(5)
    return ana, job, first


@pytest.mark.parametrize("indices", ["1-7:2", "0,3,8-9"])
@pytest.mark.parametrize("command", ["scontrol requeue {}_3", "scontrol requeue {}", "fofoca job rerun {} --failed"])
@with_shell
def test_rerun_differs_only_in_its_restart_count(shell, command, indices):
    ana, job, first = array_with_cancelled_element(shell, indices)
    target = job
    for restarts in (1, 2, 3):
        ana.at("n2").output(command.format(target))
        again = latest(shell)
        added = {"SLURM_RESTART_COUNT": str(restarts), "FOFOCA_ORIGINAL_JOB_ID": str(job)}
        if command.startswith("fofoca"):
            added["FOFOCA_KEPT_OUTPUT_SUFFIX"] = f".before-{again.id.job}"
        assert variables(again) == variables(first) | added
        assert file_values(again, "node") == file_values(first, "node")
        shell.finish(again.id.job, 1)
        shell.advance(5)
        target = again.id.job if restarts == 1 else job


@with_shell
def test_full_rerun_of_a_partial_one_has_a_new_id_and_the_original_shape(shell):
    ana, job, first = array_with_cancelled_element(shell)
    ana.output(f"scontrol requeue {job}_3")
    partial = latest(shell).id.job
    shell.finish(partial)
    ana.ok("wait", partial)
    ana.ok("job", "rerun", partial)
    again = latest(shell)
    assert [variables(again)[name] for name in SHAPE] == [variables(first)[name] for name in SHAPE]
    assert variables(again)["SLURM_ARRAY_JOB_ID"] == str(again.id.job)


@with_shell
def test_original_id_lists_requeues_and_cancels_the_rerun(shell):
    ana, job, _ = array_with_cancelled_element(shell)
    ana = ana.at("n2")
    ana.output(f"scontrol requeue {job}_3")
    rerun = latest(shell).id.job
    assert ana.output(f"squeue -h -j {job} -o %i") == f"{rerun}_3"
    assert ana.output(f"squeue -h -j {job}_5") == ""
    assert shell.login("ben").run(f"squeue -h -j {job}").out == ""
    assert f"/slurm-{job}_3.out" in ana.output(f"scontrol show job {rerun}")
    ana.output(f"scontrol requeue {job}_3")
    shell.advance(40)
    assert (latest(shell).id.job, latest(shell).id.attempt) == (rerun, 2)
    ana.output(f"scancel {job}")
    shell.advance(40)
    assert ana.output("squeue -h") == ""


@with_shell
def test_rerun_can_submit_a_job_that_depends_on_it(shell):
    ana, job, _ = array_with_cancelled_element(shell)
    ana.output(f"scontrol requeue {job}_3")
    again = latest(shell)
    inside = replace(ana, environment=variables(again) | {"FOFOCA_JOB_ID": str(again.id.job)})
    follower = inside.output(f"sbatch --parsable -d afterany:{variables(again)['SLURM_JOB_ID']} --wrap true")
    shell.advance(5)
    assert ana.output(f"squeue -h -j {follower} -o %r") == "Dependency"
    shell.finish(again.id.job)
    shell.advance(5)
    assert ana.output(f"squeue -h -j {follower} -o %T") == "RUNNING"


@pytest.mark.parametrize("node", ["n1", "n2"])
@with_shell
def test_dependencies_follow_the_latest_run_of_a_successful_array(shell, node):
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --mem=100M -a 2-3 --wrap true"))
    shell.advance(5)
    shell.finish(job)
    ana.ok("wait", job)
    ana.output(f"scontrol requeue {job}_3")
    for kind in ("afterok", "afterany"):
        ana.at(node).output(f"sbatch -J {kind} --mem=100M -d {kind}:{job} --wrap true")

    def pending():
        shell.advance(30)
        return ana.output("squeue -h -t PD -o %j").split()

    assert pending() == ["afterok", "afterany"]
    shell.finish(latest(shell).id.job, 1)
    assert pending() == ["afterok"]
    ana.output(f"scontrol requeue {job}_3")
    shell.finish(latest(shell).id.job)
    assert pending() == []


@with_shell
def test_corresponding_element_waits_for_a_requeued_success(shell):
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --mem=100M -a 2-3 --wrap true"))
    shell.advance(5)
    shell.finish(job)
    ana.ok("wait", job)
    ana.output(f"scontrol requeue {job}_3")
    again = latest(shell).id.job
    ana.output(f"sbatch -J next --mem=100M -a 2-3 -d aftercorr:{job} --wrap true")
    shell.advance(30)
    assert ana.output("squeue -h -n next -t R -o %K").split() == ["2"]
    shell.finish(again)
    shell.advance(30)
    assert sorted(ana.output("squeue -h -n next -t R -o %K").split()) == ["2", "3"]


@with_shell
def test_rerun_of_failures_omits_an_element_that_is_running_again(shell):
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --mem=100M -a 2-3 --wrap true"))
    shell.advance(5)
    shell.finish(job, 1)
    shell.advance(5)
    ana.output(f"scontrol requeue {job}_3")
    ana.ok("job", "rerun", job, "--failed")
    shell.advance(30)
    assert sorted(ana.output("squeue -h -r -o %K").split()) == ["2", "3"]


@pytest.mark.parametrize("element", ["", "_3"])
@with_shell
def test_first_id_controls_a_held_rerun_and_repeats_its_failure(shell, element):
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --mem=100M -t 10 -a 2-3 --wrap true"))
    shell.advance(5)
    shell.finish(job)
    ana.ok("wait", job)

    def listed():
        shell.advance(10)
        return sorted(ana.output("squeue -h -r -o %K,%t,%l").split())

    indices = [3] if element else [2, 3]
    ana.output(f"scontrol requeuehold {job}{element}")
    ana.output(f"scontrol requeue {job}{element}")
    assert "JobState=PENDING" in ana.output(f"scontrol -o show job {job}").splitlines()[0]
    ana.output(f"scontrol update JobId={job} TimeLimit=5")
    assert listed() == [f"{index},PD,5:00" for index in indices]
    ana.output(f"scontrol release {job}{element}")
    assert listed() == [f"{index},R,5:00" for index in indices]
    shell.finish(latest(shell).id.job, 1)
    assert listed() == []
    ana.ok("job", "rerun", job, "--failed")
    assert listed() == [f"{index},R,5:00" for index in indices]


@with_shell
def test_elements_own_id_cancels_its_rerun(shell):
    shell.start_cluster([HostSpec()] * 2)
    ana = shell.login("ana")
    job = int(ana.output("sbatch --parsable --mem=100M -a 2-4 --wrap true"))
    element = variables(latest(shell))["SLURM_JOB_ID"]
    shell.finish(job)
    ana.ok("wait", job)
    ana.output(f"scontrol requeuehold {job}")
    ana.at("n2").output(f"scancel {element}")
    shell.advance(5)
    assert ana.output("squeue -h -r -o %K").split() == ["2", "4"]


@pytest.mark.parametrize(
    ("command", "running"),
    [
        ("fofoca job rerun {} --failed", []),
        ("fofoca job rerun {}", ["2"]),
        ("scontrol requeue {}_3", []),
        ("scontrol requeue {}", ["2"]),
    ],
)
@with_shell
def test_rerun_of_an_element_still_needs_its_counterpart(shell, command, running):
    ana, first, _ = array_with_cancelled_element(shell, "2-3")
    second = int(ana.at("n2").output(f"sbatch --parsable -J next --mem=100M -a 2-3 -d aftercorr:{first} --wrap true"))
    shell.finish(second)
    shell.advance(5)
    ana.output(f"scancel {second}_3")
    ana.output(command.format(second))
    shell.advance(30)
    assert ana.output("squeue -h -t R -o %K").split() == running
    assert ana.output("squeue -h -t PD -o %E") == f"aftercorr:{first}(failed)"
    rerun = int(ana.output(f"fofoca job rerun {first} --failed"))
    shell.advance(5)
    assert ana.output("squeue -h -n next -t PD -o %r,%E") == f"Dependency,aftercorr:{first}(unfulfilled)"
    shell.finish(rerun)
    shell.advance(60)
    assert ana.output("squeue -h -n next -t R -o %K").split() == [*running, "3"]


@pytest.mark.filterwarnings("ignore:--output writes to")  # The simulated home directories are temporary.
@with_shell
def test_option_and_policy_select_the_ids_of_a_rerun(shell):
    ana, job, first = array_with_cancelled_element(shell)

    def check_rerun(*, original=0, keeps_output=True):
        again = latest(shell)
        values = variables(again)
        assert values["SLURM_ARRAY_JOB_ID"] == str(original or again.id.job)
        assert ("FOFOCA_KEPT_OUTPUT_SUFFIX" in values) == keeps_output
        assert [values[name] for name in SHAPE] == [variables(first)[name] for name in SHAPE]
        shell.finish(again.id.job, 1)
        shell.advance(5)
        return again.id.job

    ana.ok("job", "rerun", job, "--failed", "--new-ids")
    check_rerun()
    shell.client().job(job).rerun(failed=True, new_ids=True)
    check_rerun()
    ana.ok("job", "rerun", job, "--failed", "--same-ids")
    continued = check_rerun(original=job)
    ana.output(f"scontrol requeue {continued}_3")
    check_rerun(original=job, keeps_output=False)
    ana.ok("job", "rerun", job)
    complete = check_rerun()
    ana.output(f"scontrol requeue {complete}")
    check_rerun(original=complete, keeps_output=False)


@pytest.mark.parametrize("later_jobs", [0, 12])
@with_shell
def test_dependency_on_a_rerun_counts_the_elements_that_succeeded_earlier(shell, later_jobs):
    shell.start_cluster([HostSpec(config={"scheduler": {"history_jobs_max": 10}})])
    ana = shell.login("ana")
    sbatch = "sbatch --parsable --mem=100M -a 2-3 --wrap true"
    first = int(ana.output(sbatch))
    ana.output(f"scancel {first}_3")
    shell.advance(40)
    shell.finish(first)
    shell.advance(5)
    rerun = ana.output(f"fofoca job rerun {first} --failed")
    for _ in range(later_jobs):  # These move the first job to the archive.
        ana.output(f"scancel {ana.output(f'{sbatch} --hold')}")
    shell.advance(120)
    ana.output(f"{sbatch} -J next -d aftercorr:{rerun}")
    shell.advance(30)
    assert ana.output("squeue -h -n next -t R -o %K") == "2"


@with_shell
def test_rerun_reports_the_elements_that_aftercorr_cancelled(shell):
    ana, first, _ = array_with_cancelled_element(shell, "2-3")
    options = f"--kill-on-invalid-dep=yes -d aftercorr:{first}"
    second = int(ana.output(f"sbatch --parsable --mem=100M -a 2-3 {options} --wrap true"))
    shell.finish(second)
    shell.advance(5)
    rerun = ana.ok("job", "rerun", first, "--failed")
    assert f"fofoca job rerun {second} --failed" in rerun.err
    repeated = ana.output(f"fofoca job rerun {second} --failed")
    shell.finish(int(rerun.out))
    shell.advance(30)
    assert ana.output("squeue -h -t R -o %i") == f"{repeated}_3"


@with_shell
def test_corrected_step_is_admitted_like_a_new_one(shell):
    shell.start_cluster([HostSpec()])
    path = shell.home / "flow.toml"
    path.write_text(f'[jobs.fit]\nimage = "{IMAGE}"\ncommand = ["false"]\n')
    failed = shell.ok("submit", "--file", "flow.toml", "--json").json["fit"]
    shell.advance(10)
    shell.finish(failed, 1)
    shell.wait_for_task(failed, "failed")
    path.write_text(path.read_text().replace(IMAGE, "missing"))
    refusals = [shell("submit", "--file", "flow.toml", *words).err for words in ([], ["--rerun", failed])]
    assert refusals[0] == refusals[1] != ""
    path.write_text(path.read_text().replace("missing", IMAGE).replace("false", "true"))
    specs = []
    for words in (["--rerun", failed], []):
        job = shell.ok("submit", "--file", "flow.toml", "--json", *words).json["fit"]
        shell.advance(10)
        (run,) = shell.running(job)
        specs.append(structs.replace(run.allocation.spec, workflow=""))
        shell.finish(job)
    assert specs[0] == specs[1]
