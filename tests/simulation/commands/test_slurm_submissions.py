"""Heterogeneous jobs, deadlines, foreign directives and Slurm's grammar, from sbatch to the listings."""

from node.host.slurm_commands import SLURM_COMMANDS
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell

COMPONENTS = "-N2 --mem-per-cpu=10 : -c2 --mem-per-cpu=20"


def start(shell: Shell, nodes: int = 1) -> Shell:
    """Start a cluster, and return the shell of a regular user."""
    shell.start_cluster([HostSpec()] * nodes)
    return shell.login("ana")


def hold(user: Shell, options: str) -> int:
    return int(user.output(f"sbatch --parsable --hold {options} --wrap true"))


@with_shell
def test_each_id_of_a_component_selects_its_own_row(shell: Shell) -> None:
    ana = start(shell, nodes=3)
    job = hold(ana, COMPONENTS)
    first_id, second_id = ana.output(f"squeue -h -j {job} -o %A").split()
    assert job == int(first_id) < int(second_id) < hold(ana, "")
    rows = [f"{job}+0,2,2,10M", f"{job}+1,1,2,20M"]
    for name, expected in ((job, rows), (f"{job}+0", rows[:1]), (f"{job}+1", rows[1:]), (second_id, rows[1:])):
        assert ana.output(f"squeue -h -j {name} -o %i,%D,%C,%m").split() == expected
        assert ana.output(f"sacct -nP -j {name} -o jobid").split() == [row.split(",")[0] for row in expected]
        assert ana.output(f"scontrol show job {name}").count(f"HetJobIdSet={job},{second_id}") == len(expected)
    for name in (f"{job}+0", f"{job}+1", second_id):
        assert "start and stop together" in ana.run(f"scancel {name}").err
    assert ana.output(f"squeue -h -j {job} -o %t").split() == ["PD", "PD"]
    ana.output(f"scancel {job}")
    assert ana.output(f"squeue -h -t all -j {job} -o %t").split() == ["CA", "CA"]


@with_shell
def test_job_that_misses_its_deadline_has_slurms_state(shell: Shell) -> None:
    ana = start(shell)
    job, array, postponed = (hold(ana, f"--deadline=now+65 {options}") for options in ("", "-a1-2", "-t1"))
    ana.output(f"scontrol update job={postponed} Deadline=2040-01-01 TimeMin=0:30")
    shell.advance(10)
    assert "JobState=DEADLINE Reason=DeadLine" in ana.output(f"scontrol show job {job}")
    assert ana.output(f"sacct -nP -j {job},{array},{postponed} -o state").split() == ["DEADLINE", "DEADLINE", "PENDING"]
    assert {"Deadline=2040-01-01T00:00:00", "TimeMin=00:00:30"} <= {
        *ana.output(f"scontrol show job {postponed}").split()
    }
    for options, sentence in {
        "--deadline=2015-01-01": "Requested time limit is invalid",
        "--deadline=now+600 -t20": "Requested time limit is invalid",
        "--deadline=now+600 --time-min=20": "Invalid time-min specification",
        "--deadline=now+600 --begin=now+700": "Incompatible begin and deadline",
    }.items():
        assert sentence in ana.run(f"sbatch {options} --wrap true").err


@with_shell
def test_deadline_shortens_the_limit_of_elements_with_several_partitions(shell: Shell) -> None:
    ana = start(shell)
    for name in ("first", "second"):
        shell.ok("settings", "set", f"partition/{name}", "priority=1")
    job = int(ana.output("sbatch --parsable -a1-2 -p first,second -t60 --time-min=1 --deadline=now+330 --wrap true"))
    shell.advance(10)
    assert ana.output(f"squeue -h -j {job}_1 -o %l").startswith("5:")


@with_shell
def test_pbs_lines_apply(shell: Shell) -> None:
    ana = start(shell)
    script = ana.home / "job.sh"
    script.write_text("#!/bin/sh\n#PBS -N fit -l walltime=00:07:00\n#PBS -k oe\ntrue\n")
    assert "line 3: #PBS -k oe is ignored" in ana.run(f"sbatch -H -J typed {script}").err
    assert "#PBS" not in ana.run(f"sbatch -H --ignore-pbs {script}").err
    assert ana.output("squeue -h -o %j,%l").split() == ["typed,7:00", "job.sh,UNLIMITED"]
    ana.ok("submit", "--hold", script)
    assert ana.output("squeue -h -n fit -o %l") == "7:00"


@with_shell
def test_sbatch_accepts_slurms_forms_of_values(shell: Shell) -> None:
    shell.start_cluster([HostSpec(config={"node": {"labels": {"ib": "", "GPU_MEM": "12GB"}}})])
    ana = shell.login("ana")
    result = ana.run("sbatch -H -C ib,GPU_MEM:12GB --array=[1-3]%2 --mail-type=START,END --wrap true")
    assert "--mail-type=START is ignored" in result.err
    assert "Invalid feature specification" in ana.run("sbatch -C ib,unknown --wrap true").err
    assert ana.output("squeue -h -o %K,%f").split() == ["1-3%2,ib&GPU_MEM=12GB"]
    assert "Invalid job array specification" in ana.run("sbatch -n1 : -a0-1 --wrap true").err
    shell.ok("settings", "set", "partition/main", "default=true")
    assert "invalid partition specified: none" in ana.run("sbatch -p main,none --wrap true").err


@with_shell
def test_other_cluster_is_refused(shell: Shell) -> None:
    ana = start(shell)
    job = hold(ana, "")
    (ana.home / "job.sh").write_text("#!/bin/sh\n#SBATCH -M other\ntrue\n")
    (ana.home / "crontab").write_text("#SCRON -M other\n@daily true\n")
    lines = [f"{name} -M all,other" for name in ("squeue", "sacct", "sinfo", "sprio", "sshare", "sreport", "scontrol")]
    lines += [f"scancel -M other {job}", "sbatch job.sh", "fofoca submit job.sh", "scrontab crontab"]
    lines += ["sbatch -n1 : -M other --wrap true", "srun -M other true", "srun --jobid=1 -M other true"]
    lines += ["salloc --cluster=other true", "sreport user top Clusters=other", "sacctmgr show user cluster=other"]
    lines += ["sacctmgr add account a cluster=other", "sacctmgr dump other", "sacctmgr load crontab cluster=other"]
    for line in lines:
        result = ana.run(line)
        assert result.code, line
        assert "No cluster 'other'" in result.err, line
    own_name = ana.output("squeue -h -O cluster").strip()
    ana.environment["SLURM_CLUSTERS"] = "other"
    for name in SLURM_COMMANDS:
        assert "SLURM_CLUSTERS" in ana.run("sbatch --wrap true" if name == "sbatch" else f"{name} true").err, name
    for name in (own_name.upper(), "fofoca", "all"):
        assert ana.output(f"squeue -h -o %i -M {name}") == str(job)
    assert "--clusters" not in ana.run(f"sbatch -M {own_name} --wrap true").err


@with_shell
def test_option_that_would_change_or_hide_a_result_is_refused(shell: Shell) -> None:
    ana = start(shell, nodes=2)
    (ana.home / "job.sh").write_text("#!/bin/sh\n#PBS -t 1-4\nfit $PBS_ARRAYID\n")
    for line, advice in {
        "sbatch job.sh": "$SLURM_ARRAY_TASK_ID",
        "fofoca submit job.sh": "--ignore-pbs",
        "sbatch --mem=1G --mem-per-cpu=1G --wrap true": "mutually exclusive",
        "sbatch -N1 --cores-per-socket=2 --wrap true": "Add --ntasks",
        "sbatch -B 1:2 --wrap true": "Add --ntasks",
        "sbatch -n1 : --wait --wrap true": "first component",
        "sbatch -n1 : --no-requeue --wrap true": "first component",
        "sacct --flags=SchedSubmit": "--state",
        "sacct --wckeys=a": "--accounts",
        "sacct -K 5": "--timelimit-min",
        "scancel --wckey=a": "--account",
        "scontrol --uid=ben ping": "as that user",
        "sacctmgr --json show user": "fofoca settings",
        "sacctmgr show user WithDeleted": "not stored",
        "sreport user top Wckeys=a": "Unknown condition",
        "sreport user top start=2020-01-01T05:00": "start=2020-01-01",
    }.items():
        result = ana.run(line)
        assert (bool(result.code), result.out) == (True, ""), line
        assert advice in result.err, line
    assert ana.output("squeue -h") == ""


@with_shell
def test_list_without_the_jobs_of_a_failed_node_fails(shell: Shell) -> None:
    ana = start(shell, nodes=2)
    job = hold(ana, "")
    shell.cluster.hosts["n2"].power_cut()
    shell.advance(120)
    assert ana.run("squeue -h -o %i").out.split() == [str(job)]
    for line in ("squeue", "squeue --json", "sacct", "sreport user top", "sacctmgr show event"):
        assert shell.run(line).code == 75, line
    assert ana.run(f"squeue -j {job}").code == 0


@with_shell
def test_import_needs_consent_if_jobs_could_lose_work(shell: Shell) -> None:
    shell.start_cluster([HostSpec()])
    site = "SelectType=select/cons_tres\nSelectTypeParameters=CR_CPU_Memory\nDefMemPerCPU=512\nNodeName=n1\n"
    (conf := shell.home / "slurm.conf").write_text(f"{site}PartitionName=main Nodes=n1\nTaskProlog=/etc/prolog\n")
    shell.ok("slurm", "import", conf, "--plan")
    assert "omits: taskprolog=/etc/prolog." in shell("slurm", "import", conf).err
    assert shell.output("sinfo -h -o %R") == "all"
    shell.ok("slurm", "import", conf, "--accept-risk", "slurm-differences")
    assert shell.output("sinfo -h -o %R") == "main"
    conf.write_text(f"{site}PartitionName=main Nodes=n1 State=DRAIN\n")
    shell.ok("slurm", "import", conf)
