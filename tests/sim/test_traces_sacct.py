"""The output of sacct is read as a batch workload, and invalid lines are counted with their line numbers."""

from pathlib import Path

import pytest

from sim.errors import BadTrace, BadValue
from sim.replay.workload import Details
from sim.traces.batch import read_batch
from sim.traces.sacct import read_sacct

FULL = Path(__file__).parent / "traces" / "sacct.txt"
HEADER = "JobID|User|Submit|Elapsed|Timelimit|ReqCPUS|AllocCPUS|State\n"
DUMP = HEADER + (
    "101|ana|2026-01-31T12:00:00|01:00:00|02:00:00|8|8|COMPLETED\n"
    "101.batch||2026-01-31T12:00:01|01:00:00||8|8|COMPLETED\n"
    "102_7|bo|2026-01-31T12:00:30|1-00:00:10|UNLIMITED|4|4|TIMEOUT\n"
    "103|ana|2026-01-31T12:01:00|00:00:00|00:30:00|4|0|CANCELLED by 1000\n"
    "104|ana|yesterday|00:10:00|00:30:00|4|4|COMPLETED\n"
    "105|bo|2026-01-31T12:02:00|00:10:00|00:05:00|0|2|COMPLETED\n"
    "broken line\n"
)


def write(directory: Path, text: str) -> Path:
    path = directory / "dump.txt"
    path.write_text(text)
    return path


def test_float_ids_from_pandas_are_read_and_names_are_normalized(tmp_path: Path) -> None:
    path = tmp_path / "dump.csv"
    head = "JobIDRaw,User,Submit,ElapsedRaw,AllocCPUS,AllocTRES\n"
    tres = '"billing=8,cpu=8,gres/gpu:a100=2,gres/gpu=2,mem=12.50G,node=2"'
    path.write_text(
        f"{head}100.0,Zoe\u0308,2026-01-05T08:00:00,60.0,8.0,{tres}\n101.0,Zo\u00eb,2026-01-05T08:01:00,9,1,\n"
    )
    trace = read_sacct(path, 16)
    assert trace.workload.ids == [100, 101]
    assert trace.details == {100: Details("Zo\u00eb", "", "", 12_800, 2, 2, (), "a100"), 101: Details("Zo\u00eb")}
    assert "all job IDs end in .0" in trace.bad.assumed[0]


def test_jobs_that_ran_are_read_and_others_are_counted(tmp_path: Path) -> None:
    trace = read_sacct(write(tmp_path, DUMP))
    assert [tuple(job) for job in trace.workload] == [
        (101, 0, 3600, 7200, 8, 1),
        (102, 30, 86_410, 86_410, 4, 2),
        (105, 120, 600, 600, 2, 2),
    ]
    assert trace.processors == 8
    assert trace.left_out == {"never ran": 1}
    assert [line for line, _ in trace.bad.first] == [6, 8]


def test_raw_columns_are_in_seconds_and_minutes(tmp_path: Path) -> None:
    text = "JobIDRaw|Submit|ElapsedRaw|TimelimitRaw|NCPUS|\n7|1700000000|90|2|16|\n"
    (job,) = read_sacct(write(tmp_path, text)).workload
    assert (job.run_s, job.estimate_s, job.need, job.submit_s) == (90, 120, 16, 0)


def test_real_dump_with_edge_cases_is_read_correctly() -> None:
    """The dump has steps, arrays, heterogeneous jobs, jobs without limits, and requeued, cancelled, running and pending
    jobs.
    """
    trace = read_sacct(FULL)
    assert [(job.id, job.submit_s, job.run_s, job.estimate_s, job.need, job.user) for job in trace.workload] == [
        (8801, 0, 3730, 14_400, 16, 1),
        (8803, 600, 93_784, 172_800, 4, 2),
        (8804, 600, 172_827, 172_827, 4, 2),
        (8805, 600, 165, 165, 4, 2),
        (8810, 1200, 910, 910, 8, 3),
        (8811, 1200, 910, 910, 32, 3),
        (8820, 3600, 30, 3600, 1, 4),
        (8830, 57_600, 36_000, 604_800, 2, 5),
        (8840, 61_200, 3600, 3600, 2, 1),
        (8840, 64_810, 7200, 7200, 2, 1),
    ]
    assert trace.left_out == {"never ran": 2}
    assert [(line, reason.partition(" (")[0]) for line, reason in trace.bad.first] == [
        (18, "the row has 21 columns, but the header has 20"),
        (19, "'INVALID' is not a duration such as 1-02:03:04"),
    ]


def test_processors_are_read_from_tres_lists(tmp_path: Path) -> None:
    rows = [line.split("|") for line in FULL.read_text().splitlines() if "|a|b|" not in line]
    only = "\n".join("|".join(row[column] for column in (1, 4, 7, 10, 11, 17, 18)) for row in rows)
    whole = read_sacct(FULL).workload
    listed = read_sacct(write(tmp_path, only + "\n")).workload
    assert [tuple(job) for job in listed] == [tuple(job) for job in whole]


def test_space_separated_output_is_rejected_with_hint(tmp_path: Path) -> None:
    with pytest.raises(BadTrace, match="run sacct with --parsable2"):
        read_batch(write(tmp_path, FULL.read_text().replace("|", " ")))


@pytest.mark.parametrize("separator", [";", "\t"])
def test_other_column_separators_are_accepted(tmp_path: Path, separator: str) -> None:
    again = read_batch(write(tmp_path, FULL.read_text().replace("|", separator)))
    assert [tuple(job) for job in again.workload] == [tuple(job) for job in read_batch(FULL).workload]


@pytest.mark.parametrize(
    ("change", "start"), [(("\n", "|\n"), ""), (("\n", "\r\n"), ""), (("", ""), "\ufeff")], ids=["-p", "crlf", "bom"]
)
def test_line_endings_and_byte_order_mark_are_ignored(tmp_path: Path, change: tuple[str, str], start: str) -> None:
    path = tmp_path / "dump.txt"
    path.write_bytes((start + DUMP.replace(*change)).encode())
    assert [tuple(job) for job in read_batch(path).workload] == [
        tuple(job) for job in read_sacct(write(tmp_path, DUMP)).workload
    ]


def test_jobs_larger_than_machine_are_omitted(tmp_path: Path) -> None:
    trace = read_sacct(write(tmp_path, DUMP), processors=4)
    assert trace.left_out["request exceeds the cluster's processors"] == 1
    assert len(trace.workload) == 2


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("JobID|User|Submit\n1|a|0\n", "no column 'elapsedraw' or 'elapsed'"),
        (HEADER, "no job that ran"),
        (HEADER + "1|a|2026-01-31T12:00:00|00:00:00|1|1|1|X\n", "no job that ran"),
    ],
)
def test_invalid_dump_is_rejected_with_reason(tmp_path: Path, text: str, why: str) -> None:
    with pytest.raises(BadTrace, match=why):
        read_sacct(write(tmp_path, text))


def test_strict_reader_stops_at_first_bad_line(tmp_path: Path) -> None:
    with pytest.raises(BadTrace, match=r":6: 'yesterday' is not a date"):
        read_sacct(write(tmp_path, DUMP), strict=True)


def test_format_is_detected_from_first_line(tmp_path: Path) -> None:
    assert len(read_batch(write(tmp_path, DUMP)).workload) == 3
    with pytest.raises(BadValue, match="only SWF"):
        read_batch(write(tmp_path, DUMP), strong=True)
    swf = write(tmp_path, "; MaxProcs: 4\n1 0 0 10 2 -1 -1 2 20 -1 1 1 -1 -1 -1 -1 -1 -1\n")
    assert read_batch(swf).processors == 4


def test_multiline_command_belongs_to_its_row(tmp_path: Path) -> None:
    lines = [
        "JobIDRaw|SubmitLine|Submit|ElapsedRaw|AllocCPUS|Comment",
        "1|sbatch run.sh|2026-03-02T10:00:00|600|4|",
        "2|sbatch --wrap=cd /data &&",
        "",
        "./simulate|2026-03-02T10:01:00|1200|8|first line",
        "second line",
        "3|sbatch run.sh|2026-03-02T10:02:00|300|2|",
    ]
    trace = read_sacct(write(tmp_path, "\n".join(lines) + "\n"), strict=True)
    assert [(job.id, job.run_s, job.need) for job in trace.workload] == [(1, 600, 4), (2, 1200, 8), (3, 300, 2)]


def test_concatenated_dumps_are_read_as_one(tmp_path: Path) -> None:
    months = [f"{HEADER}{job}|a|2026-01-31T12:00:00|00:10:00|1|1|1|X\n" for job in (1, 2)]
    trace = read_sacct(write(tmp_path, "".join(months)))
    assert (len(trace.workload), trace.bad.count) == (2, 0)


def test_run_time_falls_back_to_start_and_end(tmp_path: Path) -> None:
    lines = [
        "JobID|Submit|Start|End|NCPUS",
        "1|2026/03/02-10:00:00|2026/03/02-10:01:00|2026/03/02-11:01:00|4",
        "2|2026/03/02-10:00:00|2026/03/02-10:01:00|Unknown|4",
    ]
    trace = read_sacct(write(tmp_path, "\n".join(lines)))
    assert [(job.id, job.run_s) for job in trace.workload] == [(1, 3600)]
    assert trace.left_out == {"never ran, or has not finished": 1}


def test_allocated_cpus_take_precedence_over_requested(tmp_path: Path) -> None:
    text = "JobID|Submit|Elapsed|ReqCPUS|AllocCPUS\n1|2026-03-02T10:00:00|01:00:00|1|64\n"
    assert read_sacct(write(tmp_path, text), 64).workload.needs == [64]


def test_clock_set_back_is_detected_from_job_ids(tmp_path: Path) -> None:
    times = ("02:50", "02:10", "03:10")
    rows = [f"{job}|2026-10-25T{time}:00|00:10:00|16\n" for job, time in enumerate(times, 1)]
    trace = read_sacct(write(tmp_path, "JobID|Submit|Elapsed|AllocCPUS\n" + "".join(rows)), 64)
    assert [(job.id, job.submit_s) for job in trace.workload] == [(1, 0), (2, 1200), (3, 4800)]
    assert "the clock was set back by an hour before job 2 was submitted" in trace.bad.assumed


def test_machine_size_defaults_to_peak_concurrent_usage(tmp_path: Path) -> None:
    rows = "".join(f"{job}|2026-03-02T10:00:00|2026-03-02T10:00:0{job}|01:00:00|8\n" for job in range(4))
    trace = read_sacct(write(tmp_path, "JobID|Submit|Start|Elapsed|AllocCPUS\n" + rows))
    assert trace.processors == 32
    assert "32 processors are used" in trace.bad.assumed[-1]


def test_start_before_the_submission_is_reported(tmp_path: Path) -> None:
    rows = (
        "1|2026-03-02T10:00:00|2026-03-02T10:00:09|01:00:00|8\n2|2026-03-02T10:00:00|2026-03-02T07:00:00|01:00:00|8\n"
    )
    trace = read_sacct(write(tmp_path, "JobID|Submit|Start|Elapsed|AllocCPUS\n" + rows), 64)
    assert trace.workload.recorded_waits_s == [9, 0]
    assert "1 of 2 jobs started before their submission (such as job 2)" in " ".join(trace.bad.assumed)
