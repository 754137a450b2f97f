"""A job that lists several partitions starts in whichever can run it first, under that partition's terms."""

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell


def start_site(shell: Shell) -> Shell:
    """Start a cluster with the partitions `short` on n1 and `long` on the larger n2. Return a user's shell on n3."""
    shell.start_cluster([HostSpec(cpus=2), HostSpec(cpus=4), HostSpec(cpus=2)], ha=True)
    shell.ok("settings", "set", "partition/short", "constraints=node=n1", "time_limit_max=1h")
    shell.ok("settings", "set", "partition/long", "constraints=node=n2", "time_limit_max=10h")
    return shell.login("ana").at("n3")


def submit(user: Shell, options: str) -> int:
    job = int(user.output(f"sbatch --parsable {options} --wrap true"))
    user.advance(3)
    return job


def status(user: Shell, job: int) -> str:
    return user.output(f"squeue -h -j {job} -o '%T %P %l %N'").strip()


@with_shell
def test_job_starts_in_the_partition_that_is_free_first(shell: Shell) -> None:
    ana = start_site(shell)
    in_short = submit(ana, "-p short -c2")
    in_long = submit(ana, "-p long -c4")
    first = submit(ana, "-p short,long -c2")
    second = submit(ana, "-p short,long -c2")
    narrowed = submit(ana, "-p short,long -c2")
    last = submit(ana, "-p long,short -c2 -t 30")
    assert status(ana, first) == "PENDING short,long 1:00:00"
    assert str(first) in ana.output("squeue -h -p long -o %i").split()
    ana.output(f"scontrol update JobId={second} TimeLimit=20")
    ana.output(f"scontrol update JobId={narrowed} Partition=long")

    shell.finish(in_long, 0)
    shell.advance(3)
    assert status(ana, first) == "RUNNING long 10:00:00 n2"
    assert status(ana, second) == "RUNNING long 20:00 n2"
    shell.finish(in_short, 0)
    shell.advance(3)
    assert status(ana, narrowed) == "PENDING long 1:00:00"
    assert status(ana, last) == "RUNNING short 30:00 n1"
    shell.finish(first, 0)
    shell.advance(3)
    assert ana.output(f"sacct -nXP -j {first} -o partition,state") == "long|COMPLETED"


@with_shell
def test_partitions_that_cannot_run_a_job_are_passed_over(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "partition/staff", "constraints=node=n3", "groups=staff", "tier=5")
    too_long = ana.run("sbatch --parsable -p short,staff,long -t 120 --wrap true")
    for name in ("short", "staff"):
        assert f"cannot use partition {name}" in too_long.err
    assert status(ana, submit(ana, "-p short,long -c3")) == "RUNNING long 10:00:00 n2"
    assert status(ana, int(too_long.out)) == "RUNNING long 2:00:00 n2"
    assert ana.run("sbatch -p short,long -t 6000 --wrap true").code == 1
    shell.ok("settings", "set", "partition/long", "open=false")
    assert status(ana, submit(ana, "-p long,short")) == "RUNNING short 1:00:00 n1"


@with_shell
def test_each_partition_applies_its_own_quota_and_tier(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "qos/one", "running_jobs_max=1")
    shell.ok("settings", "set", "partition/owner", "constraints=node=n2", "tier=5", "qos=one")
    shell.ok("settings", "set", "preemption/default", "mode=requeue", "run_min=1s")
    submit(ana, "-p short -c2")
    guest = submit(shell.login("ben"), "-p long -c4")
    first = submit(ana, "-p short,owner -t 5")
    shell.advance(60)
    assert status(ana, first) == "RUNNING owner 5:00 n2"
    assert shell.job(guest)["state"] == "pending"
    assert status(ana, submit(ana, "-p short,owner -t 5")) == "PENDING short,owner 5:00"
    assert status(ana, submit(ana, "-p owner,long -t 1")) == "RUNNING long 1:00 n2"


@with_shell
def test_job_of_a_failed_node_and_leader_chooses_again(shell: Shell) -> None:
    ana = start_site(shell)
    job = submit(ana, "-p short,long")
    assert status(ana, job) == "RUNNING short 1:00:00 n1"
    shell.cluster.hosts["n1"].power_cut()
    shell.advance(120)
    assert status(ana, job) == "RUNNING long 10:00:00 n2"


@with_shell
def test_new_time_limit_needs_only_one_partition_that_allows_it(shell: Shell) -> None:
    ana = start_site(shell)
    job = submit(ana, "-p short,long -t 30 --hold")
    assert ana.run(f"scontrol update JobId={job} TimeLimit=6000").code == 1
    ana.output(f"scontrol update JobId={job} TimeLimit=120")
    ana.output(f"scontrol release {job}")
    shell.advance(3)
    assert status(ana, job) == "RUNNING long 2:00:00 n2"


def elements(user: Shell, job: int) -> list[str]:
    return sorted(user.output(f"squeue -hr -j {job} -o '%K %t %P %l %N'").splitlines())


@with_shell
def test_each_array_element_has_the_terms_of_its_own_partition(shell: Shell) -> None:
    ana = start_site(shell)
    shell.ok("settings", "set", "qos/one", "running_jobs_max=1")
    shell.ok("settings", "set", "partition/long", "qos=one", "billing=cpu=5")
    in_long = submit(ana, "-p long")
    array = submit(ana, "-p short,long -c2 --array 0-2")
    shell.finish(in_long, 0)
    shell.advance(5)
    expected = ["0 R short 1:00:00 n1", "1 R long 10:00:00 n2", "2 PD short,long 1:00:00"]
    assert [line.strip() for line in elements(ana, array)] == expected

    shell.cluster.hosts["n3"].power_cut()
    shell.advance(120)
    ana = ana.at("n1")
    assert [line.strip() for line in elements(ana, array)] == expected
    ana.output(f"scontrol update JobId={array} TimeLimit=30")
    assert elements(ana, array)[:2] == ["0 R short 30:00 n1", "1 R long 30:00 n2"]
    ana.output(f"scancel {array}_1")
    shell.advance(40)
    assert elements(ana, array) == ["0 R short 30:00 n1", "2 R long 30:00 n2"]
    assert ana.output(f"sacct -nXP -j {array}_1 -o partition,alloctres").startswith("long|billing=10,")


@with_shell
def test_waiting_job_follows_the_nodes_and_priority_of_its_partition(shell: Shell) -> None:
    ana = start_site(shell)
    running = submit(ana, "-p short -c2")
    in_long = submit(ana, "-p long -c4")
    earlier = submit(ana, "-p long -c4")
    waiting = submit(ana, "-p short -c2")
    shell.ok("settings", "set", "partition/short", "constraints=node=n2", "priority=100")
    shell.advance(3)
    ana.output(f"scontrol update JobId={running} TimeLimit=20")
    shell.finish(running, 0)
    shell.advance(3)
    assert status(ana, waiting) == "PENDING short 1:00:00"
    shell.finish(in_long, 0)
    shell.advance(3)
    assert status(ana, waiting) == "RUNNING short 1:00:00 n2"
    assert status(ana, earlier) == "PENDING long 10:00:00"


@with_shell
def test_explanation_names_all_partitions(shell: Shell) -> None:
    ana = start_site(shell)
    submit(ana, "-p short -c2")
    submit(ana, "-p long -c4")
    job = submit(ana, "-p short,long -c2")
    explanation = ana.output(f"fofoca job explain {job}")
    assert "2 nodes excluded: not in partition short" in explanation
    assert "in partition long: insufficient cpu on 1 of 3 nodes" in explanation
    assert "node=" not in explanation
    shell.ok("settings", "set", "partition/short", "constraints=node=retired")
    shell.advance(3)
    assert ana.output(f"squeue -h -j {job} -o %r") == "Resources"


@with_shell
def test_each_gang_of_an_array_chooses_its_partition(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=2)] * 4)
    shell.ok("settings", "set", "partition/left", "constraints=node in (n1, n2)", "tier=1")
    shell.ok("settings", "set", "partition/right", "constraints=node in (n3, n4)")
    ana = shell.login("ana")
    array = submit(ana, "-p left,right -N2 -c2 -t 5 --array 0-1")
    assert elements(ana, array) == ["0 R left 5:00 n[1-2]", "1 R right 5:00 n[3-4]"]


@with_shell
def test_gang_is_validated_before_the_limits_of_its_partitions_apply(shell: Shell) -> None:
    start_site(shell)
    shell.ok("settings", "set", "partition/short", "memory_per_node_max=4G")
    for partitions in ("short", "short,long"):
        result = shell.run(f"fofoca submit --partition {partitions} --total-tasks 1 --tasks-per-node 2 -- true")
        assert "The nodes need at least 2 tasks" in result.err
