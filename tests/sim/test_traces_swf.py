"""Test which lines the SWF reader accepts as jobs, omits, or counts as bad."""

import gzip
import io
import os
from pathlib import Path

import pytest

from sim.errors import BadTrace
from sim.replay.workload import Job
from sim.traces.batch import read_batch
from sim.traces.swf import read_swf, write_swf


def line(job: int, submit: object = 0, run: object = 10, alloc: int = 4, need: int = 4, limit: object = 60) -> str:
    return f"{job} {submit} 7 {run} {alloc} -1 -1 {need} {limit} -1 1 3 3 -1 -1 -1 -1 -1\n"


def write(directory: Path, *lines: str, header: str = "; MaxProcs: 8\n") -> Path:
    path = directory / "trace.swf"
    path.write_text(header + "".join(lines))
    return path


def test_comma_is_decimal_unless_it_could_separate_thousands(tmp_path: Path) -> None:
    trace = read_swf(write(tmp_path, line(1, run="2,5"), line(2, run="1,200")))
    assert list(trace.workload.run_s) == [2.5]
    assert "could mean 1200 or 1.2" in trace.bad.first[0][1]


def test_job_is_read_with_times_processors_and_user(tmp_path: Path) -> None:
    trace = read_swf(write(tmp_path, line(1, 5)))
    assert list(trace.workload) == [Job(1, 5, 10, 60, 4, 3)]
    assert trace.processors == 8


@pytest.mark.parametrize("run", [10, 10.5])
def test_requested_memory_is_in_kilobytes_per_processor(tmp_path: Path, run: float) -> None:
    trace = read_swf(write(tmp_path, line(1, 5, run).replace("60 -1", "60 2097152"), line(2)))
    assert [(details.user, details.memory_mib) for details in trace.workload.details] == [("u3", 0), ("u3", 8192)]


def test_requested_memory_in_bytes_is_reported_and_ignored(tmp_path: Path) -> None:
    trace = read_swf(write(tmp_path, line(1).replace("60 -1", f"60 {4 << 30}")))
    assert not trace.knows_memory
    assert "field 10" in trace.bad.assumed[0]


def test_gzip_is_detected_by_content(tmp_path: Path) -> None:
    path = tmp_path / "trace.swf"
    path.write_bytes(gzip.compress(("; MaxProcs: 8\n" + line(1)).encode()))
    assert len(read_swf(path).workload) == 1


def test_explicit_machine_size_overrides_header(tmp_path: Path) -> None:
    assert read_swf(write(tmp_path, line(1)), processors=100).processors == 100


def test_times_may_be_fractional_and_integers_stay_integers(tmp_path: Path) -> None:
    (job,) = read_swf(write(tmp_path, line(1, 5.5, 10.25, limit=60))).workload
    assert (job.submit_s, job.run_s, job.estimate_s) == (5.5, 10.25, 60)
    assert isinstance(job.estimate_s, int)


def test_jobs_are_stably_sorted_by_submission_time(tmp_path: Path) -> None:
    trace = read_swf(write(tmp_path, line(1, 9), line(2, 3), line(3, 9), line(4, 3)))
    assert trace.workload.ids == [2, 4, 1, 3]


def test_without_filter_trace_values_are_used_as_given(tmp_path: Path) -> None:
    trace = read_swf(
        write(
            tmp_path,
            line(1, run=100, limit=60),
            line(2, limit=-1),
            line(3, need=-1, alloc=2),
            line(4, run=-1),
            line(5, need=9),
            line(6, need=-1, alloc=-1),
            line(7, submit=-1),
            line(8, run=0),
            line(9, need=2, alloc=9),
        )
    )
    jobs = {job.id: job for job in trace.workload}
    assert sorted(jobs) == [1, 2, 3, 8, 9]
    assert (jobs[1].run_s, jobs[1].estimate_s) == (100, 100)
    assert (jobs[2].estimate_s, jobs[3].need, jobs[8].run_s, jobs[9].need) == (10, 2, 0, 2)
    assert trace.left_out == {
        "no run time": 1,
        "request exceeds the cluster's processors": 1,
        "no processors": 1,
        "no submit time": 1,
    }


def test_strong_swf_filter_matches_published_rules(tmp_path: Path) -> None:
    trace = read_swf(
        write(
            tmp_path,
            line(1, run=100, limit=60),
            line(2, limit=-1),
            line(3, need=-1, alloc=2),
            line(4, run=0),
            line(5, need=9),
            line(6, need=2, alloc=9),
            line(7, submit=-1),
            line(8, need=3, alloc=-1),
            line(9, need=-1, alloc=-1),
        ),
        strong=True,
    )
    assert [(job.id, job.run_s, job.estimate_s, job.need) for job in trace.workload] == [
        (1, 60, 60, 4),
        (3, 10, 60, 2),
        (8, 10, 60, 3),
    ]


def test_bad_lines_are_counted_with_line_numbers(tmp_path: Path) -> None:
    path = write(tmp_path, line(1), "1 2 3\n", "\n", line(2, run="soon"), line(3, run="nan"), line(4).strip() + " 9\n")
    trace = read_swf(path)
    assert trace.workload.ids == [1]
    assert trace.bad.count == 4
    assert trace.bad.first == [
        (3, "the line has 3 fields, but a job needs 18"),
        (5, "'soon' is not a number"),
        (6, "'nan' is not a finite number of seconds"),
        (7, "the line has 19 fields, but a job needs 18"),
    ]


def test_strict_reader_stops_at_first_bad_line(tmp_path: Path) -> None:
    with pytest.raises(BadTrace, match=r"trace\.swf:3: the line has 3 fields, but a job needs 18"):
        read_swf(write(tmp_path, line(1), "1 2 3\n"), strict=True)


def test_only_first_bad_lines_are_stored(tmp_path: Path) -> None:
    trace = read_swf(write(tmp_path, line(1), *["x\n"] * 1000))
    assert trace.bad.count == 1000
    assert len(trace.bad.first) == 100


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "no runnable job found"),
        (b"hello\n", "no runnable job found .1 bad lines.; if this is CSV and not SWF"),
        (line(1).encode(), "add --processors"),
        (gzip.compress(b"; MaxProcs: 8\n" * 100, mtime=0)[:-20], "cannot decompress"),
        (b"\xff\xfe\x00\x01" * 50, "no runnable job found"),
    ],
)
def test_invalid_trace_is_rejected_in_one_line(tmp_path: Path, content: bytes, why: str) -> None:
    path = tmp_path / "trace.swf"
    path.write_bytes(content)
    with pytest.raises(BadTrace, match=why) as error:
        read_swf(path)
    assert "\n" not in str(error.value)


def test_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(BadTrace, match=r"nowhere\.swf: no such file or directory"):
        read_swf(tmp_path / "nowhere.swf")
    with pytest.raises(BadTrace, match="is a directory"):
        read_swf(tmp_path)


def test_written_trace_round_trips(tmp_path: Path) -> None:
    trace = read_swf(write(tmp_path, line(1, 5), line(2, 6.5)))
    out = io.StringIO()
    write_swf(out, trace.workload, 8, [7, None])
    path = tmp_path / "again.swf"
    path.write_text(out.getvalue())
    again = read_swf(path)
    assert list(again.workload) == list(trace.workload)
    assert again.processors == 8
    waits = [row.split()[2] for row in out.getvalue().splitlines() if not row.startswith(";")]
    assert waits == ["2", "-1"]


def test_header_falls_back_to_max_nodes(tmp_path: Path) -> None:
    assert read_swf(write(tmp_path, line(1), header="; MaxProcs: -1\n; MaxNodes: 9\n")).processors == 9
    assert read_swf(write(tmp_path, line(1), header="; MaxNodes: 2\n; MaxProcs: 8\n")).processors == 8


def test_pipe_is_rejected(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(BadTrace, match="cannot detect the format of a pipe"):
        read_batch(tmp_path / "pipe")


def test_machine_size_may_have_separators_and_comment(tmp_path: Path) -> None:
    assert read_swf(write(tmp_path, line(1), header="; MaxProcs: 1,024 (SP2)\n")).processors == 1024


def test_partial_records_are_omitted_when_job_has_summary_line(tmp_path: Path) -> None:
    parts = [line(job).replace(" 60 -1 1 ", f" 60 -1 {status} ") for job, status in ((1, 2), (1, 3), (2, 2), (2, 4))]
    trace = read_swf(write(tmp_path, line(1), *parts))
    assert trace.workload.ids == [1, 2, 2]
    assert trace.left_out == {"partial records of jobs that also have a summary line": 2}


def test_history_header_with_largest_job_as_machine_size_is_corrected(tmp_path: Path) -> None:
    header = "; Version: 2.2\n; Computer: fofoca\n; MaxJobs: 2\n; MaxProcs: 4\n"
    trace = read_swf(write(tmp_path, line(1, 0.0), line(2, 0.5), header=header))
    assert trace.processors == 8
    assert "8 were in use at once" in trace.bad.assumed[0]


def test_prose_with_eighteen_words_is_not_mistaken_for_a_job(tmp_path: Path) -> None:
    path = tmp_path / "notes.txt"
    path.write_text("word " * 18 + "\n")
    with pytest.raises(BadTrace, match="no runnable job found"):
        read_swf(path)


def test_extra_fields_on_every_line_are_ignored_with_a_note(tmp_path: Path) -> None:
    path = tmp_path / "extended.swf"
    path.write_text("".join(f"{job} {job} 7 60 2 -1 -1 2 90 -1 1 1 1 -1 1 -1 -1 -1 0.5 gpu\n" for job in (1, 2)))
    trace = read_swf(path, processors=4, strict=True)
    assert (trace.workload.run_s, trace.workload.recorded_waits_s) == ([60, 60], [7, 7])
    assert trace.bad.assumed == ["the fields after the 18 standard ones are ignored"]
