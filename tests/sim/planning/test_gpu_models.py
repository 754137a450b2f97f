"""Nodes with several GPU models and MIG slices, and jobs that request a fraction of a GPU."""

from pathlib import Path

import pytest

from fofoca_cli.sim.slurm_site import cluster_of, rules_of
from fofoca_cli.slurm.site_import.slurm_conf import read_slurm_conf
from sim.errors import BadTrace
from sim.planning.cluster import format_rules, format_types, parse_cluster_file
from sim.planning.scenario import Scenario
from sim.replay.fast_queue import JobCache
from sim.replay.workload import Details
from sim.text_files import Findings
from sim.traces.batch import read_batch

HEADER = "JobIDRaw|User|Partition|Submit|Start|ElapsedRaw|TimelimitRaw|AllocTRES|ReqTRES"
NODE = '[[node]]\nname = "g"\ncpu = 8\nmemory = "64G"\n'


def site(tmp_path: Path, gres: str, *requests: str, more: str = "") -> Scenario:
    """Return one node with these Gres, and a job of 100 s for each request. `A>B` means that a job got B for A."""
    conf = read_slurm_conf(f"NodeName=g1 CPUs=64 Gres={gres}\n{more}PartitionName=gpu Nodes=ALL Default=YES\n")
    rows = [
        f"{number}|ana|gpu|1000|1000|100|2|cpu=1,{request.rpartition('>')[2]}|cpu=1,{request.partition('>')[0]}"
        for number, request in enumerate(requests, 1)
    ]
    path = tmp_path / "dump"
    path.write_text("\n".join([HEADER, *rows]))
    text = f"{format_rules(rules_of(conf))}\n{format_types(cluster_of(conf).types)}"
    cluster, rules, _ = parse_cluster_file(text, "cluster.toml", None)
    return Scenario(read_batch(path, 64, slurm=rules), cluster)


@pytest.mark.parametrize("fast", [None, JobCache()], ids=["queue", "fast"])
def test_each_model_has_its_own_capacity(tmp_path: Path, fast: JobCache | None) -> None:
    scenario = site(tmp_path, "gpu:a100:1,gpu:t4:3", *["gres/gpu:a100=1"] * 2, *["gres/gpu:t4=1"] * 3)
    assert scenario._replace(fast=fast).replay().starts_s == [0, 100, 0, 0, 0]


@pytest.mark.parametrize("fast", [None, JobCache()], ids=["queue", "fast"])
def test_slices_go_only_to_their_jobs(tmp_path: Path, fast: JobCache | None) -> None:
    got_slice = "gres/gpu=1>gres/gpu=1,gres/gpu:1g.10gb=1"
    scenario = site(tmp_path, "gpu:a100:1,gpu:1g.10gb:7", "gres/gpu=1", "gres/gpu=1", "gres/gpu:1g.10gb=6", got_slice)
    assert scenario._replace(fast=fast).replay().starts_s == [0, 100, 0, 0]


def test_shards_are_fractions_of_a_gpu(tmp_path: Path) -> None:
    scenario = site(tmp_path, "gpu:2,shard:12", "gres/gpu=0,gres/shard=2", "gres/shard=6")
    assert [(job.gpus, job.gpu_amount) for job in scenario.source.workload.details] == [(1, 0.333), (1, 1)]


@pytest.mark.parametrize(
    ("request_", "more", "named"),
    [
        ("gres/shard=1", "NodeName=g2 Gres=gpu:1,shard:2\n", "gres/shard"),
        ("gres/shard=9", "", "fractions of several GPUs"),
        ("gres/mps=50", "", "gres/mps"),
        ("gres/gpu:a100=1,gres/gpu:t4=1", "", "several GPU models at once"),
    ],
)
def test_request_that_no_replay_honours_is_ignored_demand(tmp_path: Path, request_: str, more: str, named: str) -> None:
    scenario = site(tmp_path, "gpu:2,shard:16", "gres/gpu=1,gres/gpumem=0", request_, more=more)
    assert scenario.ignored_demand() == {"gpu": f"the replay ignores the requests of 1 job for {named}"}


def test_pool_of_processors_reports_that_it_ignores_gpus(tmp_path: Path) -> None:
    scenario = site(tmp_path, "gpu:2", "gres/gpu=1")
    assert not scenario.ignored_demand()
    assert scenario._replace(policy="easy").ignored_demand()
    assert scenario.with_size(64).ignored_demand()


def test_model_that_no_node_has_is_reported(tmp_path: Path) -> None:
    findings = Findings("dump")
    site(tmp_path, "gpu:t4:2", "gres/gpu:a100=1", "gres/gpu:t4=1").note_omissions(findings)
    assert list(findings.assumed) == ["no node has the GPU models a100, so their jobs use any GPU"]


@pytest.mark.parametrize(
    ("amount", "nodes", "expected"),
    [(0.25, 1, (1, 250, False)), (0.3, 0, (1, 300, False)), (2.0, 2, (2, 0, False)), (0.5, 2, (1, 0, True))],
)
def test_fraction_is_kept_or_marked_as_ignored(amount: float, nodes: int, expected: tuple[int, int, bool]) -> None:
    details = Details("ana", nodes=nodes).with_gpus(amount)
    assert (details.gpus, details.gpu_milli, bool(details.ignored)) == expected


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ("models = {a100 = 2}", "set gpus to the total"),
        ('gpus = 2\nmodel = "t4"\nmodels = {a100 = 2}', "omit model"),
        ("gpus = 2\ngpu_memory = 80", "Add a unit"),
        ('gpus = 2\ngpu_memory = "big"', "gpu_memory: 'big' is not valid"),
        ('gpus = 2\nmodel = "t4"\ngpu_memory = {a100 = "80G"}', "names in models"),
    ],
)
def test_inconsistent_gpus_of_a_node_type_are_rejected(keys: str, error: str) -> None:
    with pytest.raises(BadTrace, match=error):
        parse_cluster_file(NODE + keys, "cluster.toml", None)
