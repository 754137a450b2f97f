"""One history gives the same jobs and the same plan in every format, and no row disappears without a note."""

import json
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.plan import plan
from fofoca_cli.sim.run import run
from fofoca_cli.sim.site import site
from fofoca_cli.sim.size import size
from fofoca_cli.sim.sweep import sweep
from sim.errors import BadTrace
from sim.traces.batch import SlurmRules, read_batch
from tests.sim.history_formats import BEGIN_S, FORMATS, LIMIT_S, Run, grid_engine, grid_engine_json, history, json_job

ONE_RUN = Run(1, 1, 4, BEGIN_S, BEGIN_S, BEGIN_S + 3000)
PENDING = Run(2, 1, 4, BEGIN_S + 5, 0, 0)


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(lines, **options):
    Path("log").write_text("\n".join(lines) + "\n")
    return read_batch("log", 16, **options)


def invoke(command, arguments):
    result = CliRunner().invoke(command, arguments.split(), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


def expressible_history(name, seed):
    return history(seed, cancellations=not name.startswith("grid-engine"))


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("seed", range(3))
def test_every_format_gives_the_jobs_of_the_history(name, seed):
    jobs = expressible_history(name, seed)
    trace = read(FORMATS[name](jobs), strict=True)
    work = trace.workload
    users = [work.details_of(index).user for index in range(len(work))]
    assert list(zip(work.submit_s, work.recorded_waits_s, work.run_s, work.needs, users, strict=True)) == [
        (job.submit_s - BEGIN_S, job.start_s - job.submit_s, job.run_s, job.cores, f"u{job.user}")
        for job in jobs
        if job.start_s
    ]
    assert set(work.estimate_s) == {LIMIT_S}
    assert [(job.submit_s, job.waited_s, job.need, job.limit_s, job.details.user) for job in trace.unserved] == [
        (job.submit_s - BEGIN_S, 4000, job.cores, LIMIT_S, f"u{job.user}")
        for job in jobs
        if not job.start_s and job.end_s - job.submit_s == 4000
    ]


def plan_of(lines):
    read(lines)
    Path("nodes.toml").write_text('[[node]]\nname = "n"\ncount = 2\ncpu = 8\nmemory = "8G"\n')
    options = "--cluster nodes.toml --node-type x:cpu=8,memory=8G,price=1 --growth 30% --target p95_wait<2h --json"
    document = json.loads(invoke(plan, f"log {options}").stdout)
    return {field: document[field] for field in ("verdict", "recommendation", "today", "load", "causes")}


@pytest.mark.slow
@pytest.mark.parametrize("cancellations", [False, True])
def test_every_format_gives_the_same_plan(cancellations):
    jobs = history(5, cancellations=cancellations)
    expected = plan_of(FORMATS["sacct"](jobs))
    assert expected["recommendation"]["add"]
    for name, write in FORMATS.items():
        if name.startswith("grid-engine") != cancellations:
            assert plan_of(write(jobs)) == expected, name


@pytest.mark.parametrize("name", sorted(FORMATS.keys() - {"sacct-json"}))
@pytest.mark.parametrize("seed", range(5))
def test_every_row_of_a_damaged_file_is_used_or_reported(name, seed):
    rng = Random(seed)
    lines = list(FORMATS[name](expressible_history(name, seed)))
    header = [] if name in ("pbs", "jobcomp", "grid-engine-json") else [lines.pop(0)]
    rows = rng.sample(lines, len(lines) - 3) + rng.sample(lines, 3)
    for index in range(1, len(rows), 9):
        rows[index] = rows[index][: rng.randrange(1, len(rows[index]))]
    trace = read(header + rows)
    reported = trace.bad.count + sum(trace.left_out.values()) + sum(trace.bad.ignored.values())
    assert len(trace.workload) + reported == len(rows)
    for kind, count in trace.bad.ignored.items():
        assert f"{kind} are not replayed ({count} of the rows)" in trace.bad.assumed


@pytest.mark.parametrize("name", ["pbs", "lsf", "grid-engine"])
def test_requeued_job_waits_from_the_end_of_its_previous_run(name):
    work = read(FORMATS[name]([ONE_RUN, ONE_RUN._replace(start_s=BEGIN_S + 3010, end_s=BEGIN_S + 4010)])).workload
    assert (work.run_s, work.recorded_waits_s) == ([3000, 1000], [0, 10])
    assert [details.requeued for details in work.details] == [True, False]


def test_pbs_array_summary_is_not_a_job():
    end = list(FORMATS["pbs"]([ONE_RUN]))[-1]
    trace = read(end.replace(";1.head;", f";1[{index}].head;") for index in ("0", "1", ""))
    assert (len(trace.workload), trace.bad.ignored) == (2, {"summaries of job arrays": 1})


@pytest.mark.parametrize(("name", "eligible"), [("pbs", "etime="), ("sacct-json", '"eligible": ')])
def test_pending_job_is_demand_unless_it_is_held(name, eligible):
    lines = list(FORMATS[name]([ONE_RUN, PENDING]))
    assert [(job.submit_s, job.need, job.waited_s) for job in read(lines).unserved] == [(5, 4, None)]
    assert not read(line.replace(f"{eligible}{PENDING.submit_s}", f"{eligible}0") for line in lines).unserved


@pytest.mark.parametrize(("elements", "count"), [("1-5", 5), ("0x3E", 5), ("1-9%2", 2)])
def test_pending_array_in_json_counts_its_elements(elements, count):
    jobs = [json_job(ONE_RUN), json_job(PENDING) | {"array": {"task": elements}}]
    assert read([json.dumps({"jobs": jobs})]).unserved[0].count_of_jobs == count


@pytest.mark.parametrize("name", sorted(FORMATS.keys() - {"swf"}))
def test_job_that_exits_at_once_after_a_long_wait_is_reported_as_short(name):
    trace = read(FORMATS[name]([ONE_RUN, Run(2, 1, 4, BEGIN_S, BEGIN_S + 3000, BEGIN_S + 3000)]))
    assert not trace.unserved
    assert trace.left_out == {"ran for less than a second": 1}


def test_jobcomp_log_of_real_slurm_is_read():
    """The log has a requeued job on two nodes, an array, an exclusive job, and three that were cancelled at once."""
    trace = read_batch(Path(__file__).parent / "traces/jobcomp.txt", strict=True)
    jobs = [(job.id, job.run_s, job.need) for job in trace.workload]
    assert jobs == [(1, 4, 8), (6, 3, 4), (5, 3, 1), (7, 3, 1), (1, 8, 8)]
    first = trace.workload.details[0]
    assert (first.partition, first.memory_mib, first.nodes, first.requeued) == ("main", 2048, 2, True)
    assert (sum(trace.left_out.values()), trace.unserved) == (3, [])


def test_jobcomp_log_without_submission_times_is_rejected_with_the_cause():
    with pytest.raises(BadTrace, match="SubmitTime is missing"):
        read(line.partition(" ReservationName")[0] for line in FORMATS["jobcomp"]([ONE_RUN]))


def test_grid_engine_requests_are_used_or_reported():
    category = "-U staff -l gpu=2,h_rt=7200,h_vmem=1.5G,ssd=TRUE -soft -l gpu=4 -pe smp 4"
    trace = read([*grid_engine([ONE_RUN], task="1.n2"), *grid_engine([ONE_RUN], category=category)])
    assert [(details.memory_mib, details.gpus) for details in trace.workload.details] == [(6144, 2)]
    assert trace.workload.estimate_s == [7200]
    assert "the resource ssd of jobs is ignored" in trace.bad.assumed
    assert trace.bad.ignored == {"tasks within parallel jobs": 1}


@pytest.mark.parametrize("write", [grid_engine, grid_engine_json])
@pytest.mark.parametrize(
    ("name", "nodes"), [("smp", 1), ("OpenMP", 1), ("threaded", 1), ("openmpi", 0), ("compute", 0)]
)
def test_parallel_environment_decides_whether_a_job_can_span_nodes(write, name, nodes):
    trace = read(line.replace("smp", name) for line in write([ONE_RUN]))
    assert trace.workload.details[0].nodes == nodes
    assert f"parallel environment {name} " in " ".join(trace.bad.assumed)


@pytest.mark.parametrize(("rule", "nodes"), [("2", 2), ("$pe_slots", 1), ("$round_robin", 0)])
def test_allocation_rule_of_a_job_replaces_that_of_its_environment(rule, nodes):
    trace = read(grid_engine_json([ONE_RUN], category=f"-scope global -par {rule} -pe smp 4"))
    assert trace.workload.details[0].nodes == nodes


def test_small_nodes_are_not_recommended_for_a_wider_smp_job():
    read(grid_engine([ONE_RUN]))
    result = CliRunner().invoke(size, ["log", "--node-type", "small:cpu=2,memory=8G", "--target", "p95_wait<2h"])
    assert "job 1 needs 4 cores" in result.output + str(result.exception)


def test_grid_engine_logs_from_before_and_after_an_upgrade_can_be_concatenated():
    later = ONE_RUN._replace(id=2)
    category = "-scope master -hard -l h_vmem=8G -scope slave -hard -l h_vmem=1G -scope global -soft -l gpu=1"
    lines = [*grid_engine_json([later], pe_taskid="1.n2"), *grid_engine_json([later], category=category, project="p")]
    trace = read([*lines, *grid_engine([ONE_RUN])], strict=True)
    assert [(job.account, job.memory_mib, job.gpus) for job in trace.workload.details] == [("", 0, 0), ("p", 4096, 0)]
    assert "-scope master" in " ".join(trace.bad.assumed)


TWO_CLUSTERS = ["JobIDRaw|Cluster|Submit|Start|ElapsedRaw|AllocTRES"] + [
    f"{job}|{cluster}|{BEGIN_S}|{BEGIN_S}|3600|cpu=2,mem=40G,node=1" for job in range(4) for cluster in ("a", "b")
]


@pytest.mark.parametrize("name", ["", "c"])
def test_merged_clusters_are_reported(name):
    trace = read(TWO_CLUSTERS, slurm=SlurmRules(name))
    assert len(trace.workload) == 8
    assert "2 clusters (a, b)" in " ".join(trace.bad.assumed)


@pytest.mark.parametrize("memory", ["", "RealMemory=64000"])
def test_files_of_a_site_select_its_cluster_and_ignore_memory_as_slurm_does(memory):
    read(TWO_CLUSTERS)
    Path("conf").write_text(f"ClusterName=A\nSelectTypeParameters=CR_Core\nNodeName=n1 CPUs=8 {memory}\n")
    invoke(site, "conf")
    files = "log --cluster cluster.toml --settings settings.json"
    result = json.loads(invoke(run, f"{files} --json").stdout)
    assert (result["jobs"], result["mean_wait_s"], result["left_out"]) == (4, 0, {"not of the cluster A": 4})
    invoke(sweep, f"{files} --out results")
    figures = json.loads(Path("results").read_text().splitlines()[0])["figures"]
    assert (figures["jobs"], figures["mean_wait_s"]) == (4, 0)


def test_associations_that_are_not_imported_are_reported():
    Path("conf").write_text("ClusterName=tern\nNodeName=n1\n")
    Path("assoc").write_text("Cluster|Account|User|Share|GrpJobs\ntern2|physics||1|\ntern|root||1|5\n")
    notes = invoke(site, "conf --assoc assoc").stderr
    assert "the cluster is tern2, but ClusterName in slurm.conf is tern" in notes
    assert "limits of the root account" in notes


def test_error_for_a_file_that_is_not_a_slurm_conf_is_short():
    Path("conf").write_text("n1 1 batch idle\n" * 500 + "Include nodes.conf\n")
    result = CliRunner().invoke(site, ["conf"])
    message = result.output or str(result.exception)
    assert "include=nodes.conf" in message
    assert len(message) < 500
