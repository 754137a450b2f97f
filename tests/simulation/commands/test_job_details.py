"""Nodes show their GPUs, partitions appear by name, failures are grouped, and a rerun can request more."""

from node.containers.allocations.slurm_variables import slurm_variables
from node.containers.runtime.protocol import Exit
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.waiting import eventually


@with_shell
def test_views_name_gpus_partitions_and_cordon_reasons(shell):
    shell.start_cluster([HostSpec(config={"resources": {"extra": {"gpu": "4"}}}), HostSpec()])
    shell.output("fofoca settings set partition/batch 'constraints=node in (n1)'")
    options = ("--partition", "batch", "--gpus", "4", "--constraint", "node!=n9", "serve")
    shell.wait_for_task(shell.submit(*options), "running")
    waiting = shell.submit(*options)
    shell.advance(10)
    assert [node.get("partitions") for node in shell.nodes().values()] == [["batch"], None]
    head, row, _ = shell.output("fofoca node ls").splitlines()
    assert "GPU" not in head
    assert "gpu 4/4" in row
    head, row, _ = shell.output("fofoca node ls --wide").splitlines()
    assert row[head.index("GPU") :].startswith("4/4")

    assert len(shell.api().get_job(waiting).json()["own_constraints"]) == 1
    assert "1 node excluded: not in partition batch" in shell.output(f"fofoca job explain {waiting}")
    oversized = shell.submit("--partition", "batch", "--gpus", "5", "serve")
    assert "node in partition batch has 4" in shell.output(f"fofoca job explain {oversized}")

    for number, command in enumerate(("cordon", "drain", "drain --move-volumes")):
        shell.output(f"fofoca node {command} n2 --reason 'fan {number}'")
        shell.advance(10)
        assert f"reason: fan {number}" in shell.output("fofoca node ls")
        assert f"Reason=fan {number}" in shell.output("scontrol show node n2")


@with_shell
def test_failure_groups_name_the_member_that_failed(shell):
    shell.start_cluster([HostSpec()] * 2)
    job = shell.submit("--array", "1-3", "--nodes", "2", "--cpu", "100m", "--memory", "64M", "serve")
    eventually("all members run", lambda: len(shell.running(job)) == 6)
    shell.advance(5)
    for run in shell.running(job):
        rank, element = divmod(run.index, 10**10)
        if rank:
            container = shell.cluster.hosts[run.host].containers[run.name]
            container.plan(shell.cluster.clock.now_s, Exit(exit_code=7 if element == 2 else 1))
    shell.advance(60)
    shown = shell.at("n2").ok("job", "show", job)
    assert f"fofoca logs {job}.1/1  # also 3/1\n  1 task" in shown.err
    assert "exit code 7" in shown.err
    assert "Failed tasks: 1-3 (3 of 3)" in shown.out
    assert "1000000000" not in shown.out + shell.output(f"fofoca job explain {job}")
    shell.ok("logs", f"{job}.1/1")
    assert "\n1/1 " in shell.output(f"fofoca job show {job}.1/1")


@with_shell
def test_service_of_a_frozen_agent_is_unconfirmed(shell):
    shell.start_cluster([HostSpec()] * 3)
    shell.ok("service", "deploy", "web", "--image", IMAGE, "--constraint", "node=n3", "--", "serve")
    assert "unconfirmed" not in shell.api().get_service("web").json()
    shell.cluster.hosts["n3"].freeze()
    eventually("n3 has failed", lambda: " down " in shell.output("fofoca service ls"))
    assert shell.api().get_service("web").json()["status"] == "down (unconfirmed)"
    assert " down (unconfirmed) " in shell.output("fofoca service ls")


@with_shell
def test_rerun_changes_memory_and_time_within_the_limits(shell):
    shell.start_cluster([HostSpec()] * 2)
    shell.output("fofoca settings set partition/batch time_limit_max=1h default=true")
    ana = shell.login("ana")
    for size in ("-a 1-2", "-N2 -n3", "-N1-2 -n3"):
        job = int(ana.output(f"sbatch --parsable --mem-per-cpu=50M -t 5 {size} --wrap true"))
        shell.advance(10)
        shell.finish(job, exit_code=1)
        shell.advance(40)
        for option in ("--time 2h", "--time 0", "--memory 0", "--memory ''"):
            refused = ana.run(f"fofoca job rerun {job} --failed {option}")
            assert refused.code != 0
            assert option.split()[0] in refused.err
        again = int(ana.at("n2").output(f"fofoca job rerun {job} --failed --memory 300M --time 30m"))
        shell.advance(10)
        allocations = [run.allocation for run in shell.running(again)]
        assert {allocation.spec.request.memory_bytes for allocation in allocations} == {300 << 20}
        assert allocations[0].spec.time_limit_s == 1800
        variables = slurm_variables(allocations[0], next(iter(allocations[0].gang_nodes), "n1"), "hpc")
        assert variables["SLURM_MEM_PER_NODE"] == "300"
        assert "SLURM_MEM_PER_CPU" not in variables
        shell.finish(again)

    job = shell.submit("--memory", "64M", "--limit-memory", "80M", "exit", "1")
    shell.wait_for_task(job, "failed")
    again = shell.client().job(job).rerun(memory="128M", time="10m")
    request = shell.api().get_job(again.id).json()["asked"]
    assert (request["memory_bytes"], request["time_limit_s"]) == (128 << 20, 600)
