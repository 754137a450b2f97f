"""Every history format supplies the usage of a job that used a quarter of its 4 cores and half of its 4 GiB."""

import json
from pathlib import Path

import pytest

from sim.replay.workload import JobUsage, PartialUsage
from sim.traces.batch import read_batch
from sim.traces.swf import write_swf
from tests.sim import history_formats
from tests.sim.history_formats import BEGIN_S, Run

END_S = BEGIN_S + 100
RUN = Run(1, 1, 4, BEGIN_S, BEGIN_S, END_S)
SACCT = f"""\
JobIDRaw|User|Submit|ElapsedRaw|AllocTRES|TotalCPU|MaxRSS|NTasks
1|ana|{BEGIN_S}|100|cpu=4,mem=4G,node=1|01:40.000||
1.batch||{BEGIN_S}|100|cpu=4,mem=4G,node=1|00:00.010|1G|1
1.0||{BEGIN_S}|100|cpu=4,mem=4G,node=1|01:39.990|524288K|4
"""
LSF_RESULTS = ["64", "1", '""', '""', "75.0", "25.0", *["0"] * 24, "2097152", *["0"] * 20]
HISTORIES = {
    "sacct": SACCT,
    "sacct without NTasks": "\n".join(line.rpartition("|")[0] for line in SACCT.splitlines()),
    "pbs": f"05/28/2026 00:00:00;E;1.head;user=a ctime={BEGIN_S} start={BEGIN_S} end={END_S} exec_host=n1/0*4 "
    "Resource_List.mem=4gb resources_used.cput=00:01:40 resources_used.mem=2097152kb",
    "lsf": f'"JOB_FINISH" "10.1" {END_S} 1 1000 0 4 {BEGIN_S} 0 0 {BEGIN_S} "ana" "q" "rusage[mem=4G/job]" '
    + " ".join([*['""'] * 8, "0", "1", '"4*n1"', *LSF_RESULTS]),
    "grid engine": "\n".join(history_formats.grid_engine([RUN], category="-l h_vmem=1G"))
    .replace(":0.0:0.0:0.0:", ":100.0:0.0:0.0:")
    .replace("NONE:0.000000", f"NONE:{2 << 30}.000000"),
    "grid engine json": next(
        history_formats.grid_engine_json(
            [RUN], category="-l h_vmem=1G", usage={"rusage": {}, "eusage": {"cpu": 100.0, "maxvmem": 2 << 30}}
        )
    ),
    "swf": f"; MaxProcs: 4\n1 0 0 100 4 25 524288 4 200 1048576 1 1{' -1' * 6}",
    "fofoca gang": "job,index,batch,owner,processors,limit_s,submit_unix_s,start_unix_s,end_unix_s,run_s,cpu_milli,"
    "gang,nodes,job_memory_bytes,job_gpus,cpu_used_s,memory_peak_bytes\n"
    f"1,0,1,ana,4,,{BEGIN_S},{BEGIN_S},{END_S},100,2000,2,2,{4 << 30},0,50,{1 << 30}",
}


def usage_in(text: str, directory: Path) -> list[JobUsage]:
    path = directory / "history"
    path.write_text(text + "\n")
    return read_batch(path, strict=True).workload.usage


@pytest.mark.parametrize("name", HISTORIES)
def test_usage_is_read_as_fractions_of_the_request(name: str, tmp_path: Path) -> None:
    assert usage_in(HISTORIES[name], tmp_path) == [JobUsage(0.25, 0.5)]


def test_cpu_time_is_read_from_sacct_json_and_survives_an_export_to_swf(tmp_path: Path) -> None:
    job = history_formats.json_job(RUN)
    job["time"]["total"] = {"seconds": 100, "microseconds": 0}
    assert usage_in(json.dumps({"jobs": [job]}), tmp_path) == [JobUsage(0.25, None)]
    with (tmp_path / "jobs.swf").open("w") as out:
        write_swf(out, read_batch(tmp_path / "history").workload, 4, [0])
    assert read_batch(tmp_path / "jobs.swf").workload.usage == [JobUsage(0.25, None)]


@pytest.mark.parametrize("cpu_time", ["00:00:00", "", "INVALID", "-1"])
def test_job_with_zero_or_invalid_cpu_time_counts_as_unmeasured(cpu_time: str, tmp_path: Path) -> None:
    assert usage_in(SACCT.replace("01:40.000", cpu_time), tmp_path) == [JobUsage(None, 0.5)]


def steps_usage(directory: Path, nodes: int, *steps: tuple[str, int, int, int], state: str = "COMPLETED") -> JobUsage:
    """Return the usage of a job of 100 s that requests 8 GiB. A step has a name, a start, an end and a node count."""
    rows = ["JobIDRaw|User|Submit|Start|ElapsedRaw|AllocTRES|TotalCPU|MaxRSS|NTasks|State"]
    rows.append(f"1|ana|{BEGIN_S}|{BEGIN_S}|100|cpu=8,mem=8G,node={nodes}|100|||{state}")
    for name, start_s, end_s, step_nodes in steps:
        rows.append(f"1.{name}||{BEGIN_S}|{BEGIN_S + start_s}|{end_s - start_s}|cpu=1,node={step_nodes}||1G|1|")
    (usage,) = usage_in("\n".join(rows), directory)
    return usage


@pytest.mark.parametrize(
    ("nodes", "steps", "expected"),
    [
        (4, [("batch", 0, 100, 1)], PartialUsage(0.5, 0.5)),
        (4, [("0", 0, 80, 4)], JobUsage(0.125, 0.125)),
        (4, [("0", 0, 1, 4), ("batch", 0, 100, 1)], PartialUsage(0.125, 0.25)),
        (4, [("0", 0, 100, 1)], PartialUsage(0.125, 0.125)),
        (4, [], PartialUsage(0.125, None)),
        (1, [("0", 0, 50, 1), ("1", 50, 100, 1)], JobUsage(0.125, 0.125)),
        (1, [("0", 0, 60, 1), ("1", 50, 100, 1), ("2", 55, 56, 1)], JobUsage(0.125, 0.375)),
    ],
)
def test_steps_add_up_and_show_whether_all_nodes_were_measured(
    nodes: int, steps: list[tuple[str, int, int, int]], expected: JobUsage, tmp_path: Path
) -> None:
    usage = steps_usage(tmp_path, nodes, *steps)
    assert (usage, type(usage)) == (expected, type(expected))


@pytest.mark.parametrize("state", ["OUT_OF_MEMORY", "OUT_OF_ME+"])
def test_job_that_ran_out_of_memory_used_its_request(state: str, tmp_path: Path) -> None:
    assert steps_usage(tmp_path, 1, ("batch", 0, 100, 1), state=state).memory == 1


@pytest.mark.parametrize(("name", "is_partial"), [("sacct", True), ("fofoca gang", True), ("pbs", False)])
def test_steps_without_times_and_gangs_have_partial_usage(name: str, is_partial: bool, tmp_path: Path) -> None:
    (usage,) = usage_in(HISTORIES[name], tmp_path)
    assert isinstance(usage, PartialUsage) == is_partial
