"""The GPU usage in histories, and the report of allocated against used resources."""

from pathlib import Path

import pytest

from sim.planning.cluster import Cluster, NodeType
from sim.planning.scenario import Scenario
from sim.planning.waste import waste_of
from sim.replay.workload import JobUsage
from sim.traces.batch import read_batch
from sim.traces.batch_trace import BatchTrace

HEADER = "JobIDRaw|Account|Partition|Submit|Start|ElapsedRaw|AllocTRES|TotalCPU|NTasks|TRESUsageInTot"
A100 = NodeType("g", 64, "256G", gpus=4, model="a100", gpu_memory="80G")


def job(number: int, gpus: int = 1, nodes: int = 1, account: str = "lab", start: int = 0, to: str = "gpu") -> str:
    tres = f"cpu=4,mem=8G,node={nodes},gres/gpu={gpus}"
    return f"{number}|{account}|{to}|1000|{1000 + start}|3600|{tres}|01:00:00||"


def step(name: str, percent: int, memory: str, start: int = 0, run_s: int = 3600) -> str:
    usage = f"cpu=01:00:00,energy=0,gres/gpumem={memory},gres/gpuutil={percent},mem=1G"
    return f"{name}|||1000|{1000 + start}|{run_s}|cpu=4||2|{usage}"


def read(tmp_path: Path, *rows: str, header: str = HEADER) -> BatchTrace:
    (tmp_path / "dump").write_text("\n".join([header, *rows]))
    return read_batch(tmp_path / "dump", 64, strict=True)


def gpu_usage(source: BatchTrace) -> list[tuple[float | None, float | None]]:
    return [(usage.gpu, usage.gpu_memory_mib) for usage in source.workload.usage]


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([job(1, 4), step("1.batch", 200, "4G"), step("1.extern", 0, "0")], [(0.5, 1024)]),
        ([job(1), step("1.0", 80, "3G", 0, 900), step("1.1", 40, "1G", 900, 1800)], [(0.4, 3072)]),
        ([job(1), step("1.0", 80, "3G"), step("1.1", 40, "1G")], [(1.0, 4096)]),
        ([job(1, 4, nodes=2), step("1.batch", 100, "2147483648")], [(0.5, 1024)]),
        ([job(1, 4, nodes=2), step("1.0", 100, "2G")], [(0.25, 512)]),
        ([job(1) + "gres/gpumem=512M,gres/gpuutil=25"], [(0.25, 512)]),
        ([job(1), step("1.0", 10, "1G"), job(1, start=3600), step("1.0", 30, "2G", 3600)], [(0.1, 1024), (0.3, 2048)]),
        ([job(1), step("1.0", 0, "0"), job(2), step("2.0", 50, "1G"), job(3)], [(0, 0), (0.5, 1024), (None, None)]),
        ([job(1, to="amd"), step("1.0", 0, "0"), job(2), step("2.0", 50, "1G")], [(None, None), (0.5, 1024)]),
    ],
    ids=["gpus", "in turn", "at once", "first node", "srun", "no steps", "requeued", "idle", "never measured"],
)
def test_gpu_usage_of_steps_is_divided_by_the_gpus(tmp_path: Path, rows: list[str], expected: object) -> None:
    assert gpu_usage(read(tmp_path, *rows)) == expected


def test_average_of_tasks_is_multiplied_by_the_tasks(tmp_path: Path) -> None:
    source = read(tmp_path, job(1), step("1.0", 10, "1G"), header=HEADER.replace("InTot", "InAve"))
    assert gpu_usage(source) == [(0.2, 2048)]


def test_peak_replaces_a_total_that_is_the_last_sample(tmp_path: Path) -> None:
    rows = job(1) + "|", step("1.0", 0, "0") + "|gres/gpumem=1G,gres/gpuutil=30"
    assert gpu_usage(read(tmp_path, *rows, header=HEADER + "|TRESUsageInMax")) == [(0.3, 1024)]


def test_history_has_parts_models_and_gpu_usage(tmp_path: Path) -> None:
    header = (
        "job,index,batch,owner,processors,limit_s,submit_unix_s,start_unix_s,end_unix_s,run_s,job_memory_bytes,"
        "cpu_milli,gang,nodes,cpu_used_s,memory_peak_bytes,job_gpus,gpu_utilization,gpu_memory_peak_bytes,gpu_part,gpu_part_bytes,gpu_type"
    )
    cells = (f"0,0.1,{1 << 30},0.25,{2 << 30},", "2,0,,,,A100", f"0,,,,{2 << 30},")
    source = read(
        tmp_path, *(f"{n},0,1,ana,1,,10,10,20,10,0,1000,1,1,0,0,{end}" for n, end in enumerate(cells)), header=header
    )
    part, whole, unknown = source.workload.details
    assert (part.gpu_amount, part.gpu_memory_mib, whole.gpu_amount, whole.gpu_model) == (0.25, 2048, 2, "a100")
    assert unknown.ignored
    assert gpu_usage(source) == [(0.1, 1024), (0, None), (None, None)]


def test_waste_is_reported_by_account_with_the_measured_share(tmp_path: Path) -> None:
    rows = [job(1, 2, account="busy"), step("1.0", 180, "80G"), job(2, account="idle"), step("2.0", 10, "8G")]
    waste = waste_of(Scenario(read(tmp_path, *rows, job(3, account="new")), Cluster((A100,))))
    document = waste.document()
    assert document["all"]["gpu"] == pytest.approx({"allocated": 4, "measured": 3, "used": 1.9, "utilisation": 1.9 / 3})
    assert document["partitions"]["gpu"]["gpu_memory"]["utilisation"] == pytest.approx(88 / 240)
    assert document["accounts"]["new"]["gpu"] == {"allocated": 1, "measured": 0, "used": None, "utilisation": None}
    assert waste.sentences() == [
        "Of their allocations, jobs used 25% of the CPU time, 63% of the GPU time (75% measured), 37% of the GPU "
        "memory at their peak (75% measured).",
        "Account idle wastes most, with 25% of the GPU hours at a utilisation of 10%.",
    ]
    ((_, _, table),) = waste.tables()
    assert table[-1] == ["account new", "4", "25%", "8", "unknown", "1", "unknown", "80", "unknown"]


def test_unknown_gpu_size_is_the_largest_peak_only_if_the_model_is_certain(tmp_path: Path) -> None:
    source = read(tmp_path, job(1), step("1.0", 50, "40G"), job(2), step("2.0", 50, "10G"))
    kinds = [NodeType(name, 64, "256G", gpus=4, model=name) for name in ("a100", "t4")]
    waste = waste_of(Scenario(source, Cluster((kinds[0],))))
    assert waste.document()["all"]["gpu_memory"]["utilisation"] == 50 / 80
    assert waste.sentences()[-1].endswith("the largest peak on it: 40G for a100.")
    assert "gpu_memory" not in waste_of(Scenario(source, Cluster(tuple(kinds)))).document()["all"]


def test_history_without_measurements_has_no_report(tmp_path: Path) -> None:
    source = read(tmp_path, job(1))
    source.workload.usage = [JobUsage()]
    waste = waste_of(Scenario(source))
    assert (waste.sentences(), waste.tables()) == ([], [])


def test_no_account_is_named_if_none_is_known_to_waste(tmp_path: Path) -> None:
    source = read(tmp_path, job(1, 2, account="new"), job(2, account="busy"), step("2.0", 100, "8G"))
    assert len(waste_of(Scenario(source, Cluster((A100,)))).sentences()) == 1
