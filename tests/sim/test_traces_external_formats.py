"""Files from other schedulers, from Kubernetes and from spreadsheets are all read as the same jobs and pods."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.run import run
from sim.errors import BadTrace
from sim.replay.nodes import Demand, NodeSpec
from sim.replay.workload import Details, Job
from sim.traces.batch import read_batch
from sim.traces.history import read_tasks
from sim.traces.openb import read_nodes, read_visits

START_UNIX_S = 1_770_000_000  # 2026-02-02 02:40:00 UTC
JOBS = [Job(71, 0, 1800, 3600, 8, 1), Job(72, 600, 90_000, 172_800, 12, 2)]
"""The first job starts after 5 s, and the second starts when the first has finished."""


def pbs(at_s: int, kind: str, job: int, more: str = "") -> str:
    hosts = {71: "a/0*8", 72: "a/0*8+b/1*4"}[job]
    rest = f"user=u{job} ctime={START_UNIX_S + (job - 71) * 600} start={at_s} exec_host={hosts} {more}"
    return f"02/02/2026 03:00:00;{kind};{job}.head;{rest}\n"


PBS = (
    pbs(START_UNIX_S + 5, "S", 71)
    + pbs(START_UNIX_S + 5, "E", 71, f"Resource_List.walltime=01:00:00 end={START_UNIX_S + 1805}")
    + pbs(START_UNIX_S + 1805, "E", 72, f"Resource_List.walltime=48:00:00 end={START_UNIX_S + 91_805}")
)
TORQUE = PBS.replace("a/0*8+b/1*4", "a/0-7+b/0,1,2+b/3").replace("a/0*8", "+".join(f"a/{n}" for n in range(8)))


def lsf(job: int, submit_s: int, start_s: int, end_s: int, slots: int, limit_s: int, usage: str = "") -> str:
    hosts = " ".join([str(slots), *['"a"'] * min(slots, 8), *['"b"'] * (slots - 8)])
    times = f"{submit_s} 0 0 {start_s}"
    texts = '"normal" "" "" "" "head" "work" "" "out file" "" "1.2"'
    used = " ".join(["0"] * 19)
    more = '"" "" 0 1 1 "" "" "" "" 0 "" 0 "" -1 "" "" "" "" 0 "" "" 0 "" 0 "" "say ""hello"""'
    rest = f'"" "p" 0 {slots} {more} 0 0 {limit_s} 4194304 2048 "select[type == local] order[r15s:pg] {usage}"'
    head = f'"JOB_FINISH" "10.1" {end_s} {job} 1000 0 {slots} {times} "u{job}" {texts}'
    return f'{head} 0 {hosts} 64 60.0 "name" "run it" {used} {rest} 0\n'


LSF = lsf(71, START_UNIX_S, START_UNIX_S + 5, START_UNIX_S + 1805, 8, 3600) + lsf(
    72, START_UNIX_S + 600, START_UNIX_S + 1805, START_UNIX_S + 91_805, 12, 172_800
)


def slurm_job(number: int, submit_s: int, start_s: int, ran_s: int, cpus: int, limit_min: int, new: bool) -> object:
    limit = {"set": True, "infinite": False, "number": limit_min} if new else limit_min
    time = {"submission": submit_s, "start": start_s, "elapsed": ran_s, "limit": limit}
    tres = {"allocated": [{"type": "mem", "count": 5}, {"type": "cpu", "count": cpus}]}
    return {"job_id": number, "user": f"u{number}", "time": time, "tres": tres, "required": {"CPUs": cpus}}


def slurm_json(new: bool) -> str:
    jobs = [
        slurm_job(71, START_UNIX_S, START_UNIX_S + 5, 1800, 8, 60, new),
        slurm_job(72, START_UNIX_S + 600, START_UNIX_S + 1805, 90_000, 12, 2880, new),
    ]
    return json.dumps({"meta": {}, "jobs": jobs})


PLAIN = """\
JobID             User              Submit               Start    Elapsed  Timelimit  AllocCPUS      State
------------ --------- ------------------- ------------------- ---------- ---------- ---------- ----------
71                 u71 2026-02-02T02:40:00 2026-02-02T02:40:05   00:30:00   01:00:00          8  COMPLETED
71.batch               2026-02-02T02:40:05 2026-02-02T02:40:05   00:30:00                     8  COMPLETED
72                 u72 2026-02-02T02:50:00 2026-02-02T03:10:05 1-01:00:00 2-00:00:00         12 CANCELLED+
"""


@pytest.mark.parametrize(
    "text",
    [
        PBS,
        TORQUE,
        LSF,
        slurm_json(new=True),
        slurm_json(new=False),
        PLAIN,
        PLAIN + PLAIN,
        PBS.replace("\n", "\r\n") + PBS,
    ],
    ids=["PBS", "Torque", "LSF", "sacct --json", "older --json", "plain sacct", "joined dumps", "joined logs"],
)
def test_accounting_of_every_scheduler_is_read(text: str, tmp_path: Path) -> None:
    path = tmp_path / "accounting"
    path.write_text(text, newline="")
    trace = read_batch(path)
    assert list(trace.workload) == JOBS
    assert (trace.processors, trace.bad.count) == (12, 0)


def pbs_with_resources(more: str) -> str:
    return pbs(START_UNIX_S + 1805, "E", 72, f"account=p queue=normal end={START_UNIX_S + 91_805} {more}")


def lsf_with_resources(usage: str) -> str:
    return lsf(72, START_UNIX_S, START_UNIX_S + 5, START_UNIX_S + 1805, 12, 3600, f"rusage[{usage}] span[ptile=8]")


def slurm_json_with_resources() -> str:
    counts = (("cpu", "", 12), ("mem", "", 49_152), ("node", "", 2), ("gres", "gpu", 4), ("gres", "gpu:a100", 4))
    tres = {"allocated": [{"type": kind, "name": name, "count": count} for kind, name, count in counts]}
    time = {"submission": START_UNIX_S, "start": START_UNIX_S, "elapsed": 60, "limit": 5}
    job = {"job_id": 72, "user": "u72", "account": "p", "partition": "normal", "time": time, "tres": tres}
    return json.dumps({"jobs": [job]})


@pytest.mark.parametrize(
    "text",
    [
        pbs_with_resources("Resource_List.mem=48gb Resource_List.ngpus=4"),
        pbs_with_resources("Resource_List.mem=50331648kb exec_gpus=a-gpu/0+a-gpu/1+b-gpu/0-1"),
        pbs_with_resources("Resource_List.pmem=4096mb Resource_List.nodes=1:ppn=8:gpus=3+b:ppn=4:gpus=1"),
        lsf_with_resources("mem=24576.00:ngpus_physical=2.00"),
        lsf_with_resources("mem=4G/task, ngpus_physical=4.00:/job || mem=1"),
        slurm_json_with_resources(),
    ],
    ids=["PBS", "Torque", "Torque by processor", "LSF by host", "LSF by task and job", "sacct --json"],
)
def test_every_accounting_format_provides_memory_gpus_and_nodes(text: str, tmp_path: Path) -> None:
    (tmp_path / "accounting").write_text(text)
    details = read_batch(tmp_path / "accounting").details[72]
    assert details._replace(gpu_model="") == Details("u72", "p", "normal", 48 * 1024, 4, 2)


def test_lsf_configuration_defaults_are_reported_as_assumptions(tmp_path: Path) -> None:
    (tmp_path / "lsb.acct").write_text(lsf_with_resources("mem=24576.00"))
    assumptions = " ".join(read_batch(tmp_path / "lsb.acct").bad.assumed)
    assert "LSF_UNIT_FOR_LIMITS" in assumptions
    assert "RESOURCE_RESERVE_PER_TASK" in assumptions


def test_job_in_two_monthly_dumps_counts_once_with_full_run_time(tmp_path: Path) -> None:
    head = "JobIDRaw|Submit|Start|ElapsedRaw|AllocCPUS|State\n"
    path = tmp_path / "two.txt"
    path.write_text(f"{head}7|0|10|500|4|RUNNING\n{head}7|0|10|900|4|COMPLETED\n8|600|910|60|4|COMPLETED\n")
    trace = read_batch(path)
    assert [(job.id, job.run_s) for job in trace.workload] == [(7, 900), (8, 60)]
    assert (trace.processors, trace.left_out) == (4, {"duplicate rows": 1})


def test_concatenated_histories_and_workloads_have_each_task_once(tmp_path: Path) -> None:
    history = tmp_path / "history.csv"
    swf = tmp_path / "joined.swf"
    month = "job,index,batch,submit_unix_s,start_unix_s,end_unix_s,run_s,limit_s,processors,owner,ran"
    month += ",cpu_milli,memory_bytes\n"
    month += "".join(f"5,{index},1,100,110,170,60,90,1,ann,1,1000,1048576\n" for index in (0, 1))
    history.write_text(month + month)
    assert len(read_batch(history).workload) == 2
    assert len(read_tasks(history)[0]) == 2
    swf.write_text(2 * "; MaxProcs: 4\n1 0 -1 50 1 -1 -1 1 60 -1 1 1 1 1 1 1 -1 -1\n")
    assert (len(read_batch(swf).workload), read_batch(swf).left_out) == (1, {"duplicate rows": 1})


MAPPING = """\
submit = {column = "Submitted", unit = "date"}
start = {column = "Began", unit = "date"}
end = {column = "Ended", unit = "date"}
processors = {column = "Cores"}
"""


def sheet(form: Callable[[int, int], str], separator: str, cores: str) -> str:
    """Return a spreadsheet with two one-hour jobs, on 5 and 13 February."""
    rows = [[form(day, hour) for hour in (8, 9, 10)] for day in (5, 13)]
    lines = [["Job", "Submitted", "Began", "Ended", "Cores"], ["1", *rows[0], "16"], ["2", *rows[1], cores]]
    return "\n".join(separator.join(line) for line in lines) + "\n"


@pytest.mark.parametrize(
    "text",
    [
        sheet(lambda day, hour: f"{day:02}.02.2026 {hour:02}:00", ";", "2048"),
        sheet(lambda day, hour: f"2/{day}/2026 {hour}:00 AM", ",", '"2,048"'),
        sheet(lambda day, hour: f"{day:02}/02/2026 {hour:02}:00:00", "\t", "2048"),
        sheet(lambda day, hour: f"{day:02}/02/26 {hour:02}:00", ";", "2048"),
        sheet(lambda day, hour: f"2026-02-{day:02}T{hour:02}:00", ",", "2048"),
    ],
    ids=["German", "American", "British", "short years", "ISO"],
)
def test_locale_specific_dates_and_thousands_separators_are_read(text: str, tmp_path: Path) -> None:
    (tmp_path / "jobs.csv").write_text(text)
    (tmp_path / "jobs.toml").write_text(MAPPING)
    trace = read_batch(tmp_path / "jobs.csv", mapping=str(tmp_path / "jobs.toml"))
    assert [(job.submit_s, job.run_s, job.need) for job in trace.workload] == [(0, 3600, 16), (691_200, 3600, 2048)]


def test_ambiguous_decimal_point_is_rejected_until_mapping_sets_separator(tmp_path: Path) -> None:
    path = tmp_path / "jobs.csv"
    mapping = tmp_path / "jobs.toml"
    path.write_text("Submitted;Run;Cores\n05.02.2026;3.600;16\n05.02.2026;600;1.024\n")
    text = 'submit = {column = "Submitted", unit = "date"}\nrun = {column = "Run"}\nprocessors = {column = "Cores"}\n'
    mapping.write_text(text)
    with pytest.raises(
        BadTrace, match=r"'3.600' could mean 3600 or 3.6; .* decimal = .*line 3: processors: '1.024' could"
    ):
        read_batch(path, mapping=str(mapping))
    mapping.write_text(f'decimal = ","\n{text}')
    jobs = read_batch(path, mapping=str(mapping)).workload
    assert [(job.run_s, job.need) for job in jobs] == [(3600, 16), (600, 1024)]


def test_ambiguous_date_is_rejected_until_mapping_sets_date_format(tmp_path: Path) -> None:
    path = tmp_path / "jobs.csv"
    mapping = tmp_path / "jobs.toml"
    path.write_text("Submitted,Run,Cores\n1/2/2026 0:00,60,1\n3/2/2026 0:00,60,1\n")
    text = 'submit = {column = "Submitted", unit = "date"}\nrun = {column = "Run"}\nprocessors = {column = "Cores"}'
    mapping.write_text(text)
    with pytest.raises(
        BadTrace, match=r"line 2: submit: '1/2/2026 0:00' could have the day or the month first; .* form = "
    ):
        read_batch(path, mapping=str(mapping))
    for form, days in (("%d/%m/%Y %H:%M", 2), ("%m/%d/%Y %H:%M", 59)):
        mapping.write_text(text.replace('"date"', f'"date", form = "{form}"'))
        assert read_batch(path, mapping=str(mapping)).workload.submit_s == [0, days * 86_400]


POD = {
    "kind": "Pod",
    "metadata": {"name": "train-0", "creationTimestamp": "2026-02-02T02:40:00Z"},
    "spec": {
        "containers": [
            {"resources": {"requests": {"cpu": "1500m", "memory": "1Gi"}, "limits": {"nvidia.com/gpu": "2"}}},
            {"resources": {"limits": {"cpu": 1, "memory": "512Mi"}}},
        ],
        "initContainers": [{"resources": {"requests": {"cpu": "4"}}}],
    },
    "status": {
        "phase": "Succeeded",
        "containerStatuses": [{"state": {"terminated": {"finishedAt": "2026-02-02T03:40:00Z"}}}, {}],
    },
}
NODE = {
    "kind": "Node",
    "metadata": {"name": "a", "labels": {"nvidia.com/gpu.product": "A100"}},
    "spec": {},
    "status": {"allocatable": {"cpu": "7910m", "memory": "32780448Ki", "nvidia.com/gpu": "4", "pods": "110"}},
}


def test_kubernetes_pods_and_nodes_are_read_from_kubectl_output(tmp_path: Path) -> None:
    pods = tmp_path / "pods.json"
    nodes = tmp_path / "nodes.json"
    pods.write_text(json.dumps({"kind": "List", "items": [POD]}, indent=4))
    nodes.write_text(json.dumps(NODE))
    assert read_visits(pods)[0] == [(START_UNIX_S, START_UNIX_S + 3600, Demand(4000, 1536, 2, 1000))]
    assert read_nodes(nodes)[0] == [NodeSpec("a", 7910, 32_012, 4, "A100")]


def test_kubernetes_fields_are_used_or_reported(tmp_path: Path) -> None:
    sidecar = {"restartPolicy": "Always", "resources": {"requests": {"cpu": "1", "hugepages-2Mi": "1Gi"}}}
    main = {"resources": {"requests": {"cpu": "2"}}, "ports": [{"hostPort": 80}]}
    spec = {"containers": [main], "initContainers": [sidecar], "dnsPolicy": "Default", "newField": 1}
    tainted, cordoned = (
        {**NODE, "spec": node_spec} for node_spec in ({"taints": [{"key": "a"}]}, {"unschedulable": True})
    )
    pods = tmp_path / "pods.json"
    nodes = tmp_path / "nodes.json"
    pods.write_text(json.dumps({**POD, "spec": spec}))
    nodes.write_text(json.dumps({"items": [tainted, cordoned]}))
    (visits, about_pods) = read_visits(pods)
    (specs, about_nodes) = read_nodes(nodes)
    assert (visits[0].demand.cpu_milli, len(specs)) == (3000, 1)
    notes = "\n".join(about_pods.assumed + about_nodes.assumed)
    for expected in ("newField of 1 pod", "hostPort", "hugepages-2Mi", "taints of 1 node", "1 cordoned", "per node"):
        assert expected in notes
    assert "dnsPolicy" not in notes


def test_omissions_and_assumptions_are_reported_and_many_bad_rows_abort(tmp_path: Path) -> None:
    trace = tmp_path / "jobs.csv"
    mapping = tmp_path / "jobs.toml"
    report = tmp_path / "report.html"
    mapping.write_text(
        'submit = {column = "at", unit = "s"}\nrun = {column = "ran", unit = "s"}\nprocessors = {column = "gpus"}'
    )
    good = "".join(f"{n},60,1\n" for n in range(40))
    words = [str(trace), "--mapping", str(mapping), "--report", str(report)]
    trace.write_text(f"at,ran,gpus\n{good}41,60,0\n42,0,1\n43,soon,1\n")
    done = CliRunner().invoke(run, words)
    assert done.exit_code == 0, done.output
    for note in (
        "all 40 jobs have no estimate or time limit, so planners use their true run times",
        "1 processors are used",
        "ran without using the simulated resource: 'gpus' is 0",
        "1 jobs (never ran)",
        "'soon' is not a time",
    ):
        assert note in done.stderr
        assert note in report.read_text(encoding="utf-8")
    trace.write_text(f"at,ran,gpus\n{good}" + "44,long,1\n" * 9)
    refused = CliRunner().invoke(run, words)
    assert "9 of 49 rows cannot be read, so the rest are not representative" in str(refused.exception)
    assert "line 42: run: 'long' is not a time" in str(refused.exception)
