"""The reader for traces and tables returns the same data however an editor, spreadsheet or shell saved the file.

If a value is ambiguous, the error shows the value and a fix. Every assumption is reported.
"""

import bz2
import gzip
import lzma
from collections.abc import Callable
from pathlib import Path

import pytest

from sim.errors import BadTrace
from sim.planning.cluster import read_cluster
from sim.replay.nodes import Demand
from sim.replay.outages import Outage, read_outages
from sim.replay.tasks import Visit
from sim.replay.usage import read_series
from sim.text_files import Findings, open_text
from sim.traces.machines import read_machines
from sim.traces.mapped import read_jobs, read_visits
from sim.traces.mapping_file import Keep, Mapping, TraceColumn, read_mapping
from sim.traces.openb import read_nodes, read_pods
from sim.traces.openb import read_visits as read_pod_visits
from sim.traces.sacct import read_sacct
from sim.values import (
    DecimalComma,
    normalize_category,
    parse_duration_s,
    parse_integer,
    parse_number,
    parse_timestamp_s,
)

PODS = "name,cpu_milli,memory_mib,creation_time,deletion_time\nzoë,1500,2048,0,60\nbo,4000,512,5.5,\n"
VISITS = [Visit(0.0, 60.0, Demand(1500, 2048)), Visit(5.5, float("inf"), Demand(4000, 512))]


def replacing(old: str, new: str) -> Callable[[str], bytes]:
    return lambda text: text.replace(old, new).encode()


SAVED: dict[str, Callable[[str], bytes]] = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16, by PowerShell": lambda text: text.encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "gzip of a marked file": lambda text: gzip.compress(text.encode("utf-8-sig")),
    "lines of Windows": replacing("\n", "\r\n"),
    "lines of an old Mac": replacing("\n", "\r"),
    "semicolons": replacing(",", ";"),
    "semicolons and decimal commas": lambda text: text.replace(",", ";").replace("5.5", "5,5").encode(),
    "tabs": replacing(",", "\t"),
    "bars": replacing(",", "|"),
    "blanks after separators": replacing(",", ", "),
    "separators at the ends": replacing("\n", ",\n"),
    "pandas' whole numbers": lambda text: text.replace("2048", "2048.0").replace("4000", "4000.0").encode(),
    "names in other words": replacing("cpu_milli,memory_mib", 'CPU milli,"Memory-MiB"'),
    "a line for Excel": lambda text: b"sep=,\n" + text.encode(),
    "comments": lambda text: ('# From the "old, cluster\n' + text.replace("bo,", '# al,1,1,0,"1\nbo,')).encode(),
    "a Markdown fence": lambda text: f"```csv\n{text}```\n".encode(),
    "empty lines": replacing("\n", "\n\n"),
    "a sum below": lambda text: text.encode() + b"Total,5500,2560,5.5,60\n",
}  # fmt: skip


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_table_is_read_identically_in_every_encoding_and_dialect(save: Callable[[str], bytes], tmp_path: Path) -> None:
    path = tmp_path / "pods"
    path.write_bytes(save(PODS))
    visits, findings = read_pod_visits(path)
    assert (visits, findings.count) == (VISITS, 0)


def test_title_lines_and_code_page_are_reported_as_assumptions(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_bytes(f"Pods of März\n\n{PODS}".encode("cp1252"))
    visits, findings = read_pod_visits(path)
    assert visits == VISITS
    assert findings.assumed == [
        "the file is not UTF-8, so it is read as Windows-1252",
        "the header is on line 3, and earlier lines are ignored",
    ]


@pytest.mark.parametrize(("before", "after"), [("aaaaaaaa", "ë"), ("ëaaaaa", "ë"), ("ëaaaaaa", "\udcc3")])
def test_sample_of_a_long_trace_decides_its_encoding(before: str, after: str, tmp_path: Path, monkeypatch) -> None:
    for module in ("user_text", "text_files"):
        monkeypatch.setattr(f"sim.{module}.SAMPLE_BYTES", 8)
    (tmp_path / "trace").write_bytes(f"{before}{after}\n".encode(errors="surrogateescape"))
    with open_text(Findings(tmp_path / "trace")) as lines:
        assert list(lines) == [before + after.replace("\udcc3", "\\xc3") + "\n"]


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (lzma.compress(PODS.encode()), "is not a text file; extract it"),
        (bz2.compress(PODS.encode()), "is not a text file"),
        (b"PK\x03\x04" + bytes(26) + b"[Content_Types].xml", "is not a text file"),
        (b"PAR1" + bytes(99), "is not a text file"),
        (gzip.compress(PODS.encode())[:-9], "cannot decompress the file"),
        (b'{"tasks": []}', "unsupported JSON document; use a table"),
        (b'{"jobs": [', "invalid or truncated JSON"),
    ],
)
def test_unsupported_file_type_is_named(content: bytes, why: str, tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_bytes(content)
    with pytest.raises(BadTrace, match=why):
        read_pods(path)


def test_archive_corrupted_by_text_mode_transfer_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv.gz"
    rows = "".join(f"{index * 7919 % 1009},{index}\n" for index in range(2000))
    path.write_bytes(gzip.compress(rows.encode(), mtime=0).replace(b"\n", b"\r\n"))
    with pytest.raises(BadTrace, match=r"cannot decompress the file: .*in binary mode"):
        read_pods(path)


def test_unusable_file_is_rejected_before_it_is_fully_read(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_bytes(gzip.compress(b"a" * (4 << 20)))
    with pytest.raises(BadTrace, match=r"a line is longer than 1 MiB \(is this a text file\?\)"):
        read_pods(path)
    path.write_text("cpu_milli,memory_mib\n" + "a,b\n" * 100_001)
    with pytest.raises(
        BadTrace, match=r"no valid row in the first 100001 lines .*line 2: cpu_milli: 'a' is not a whole"
    ):
        read_pods(path)


@pytest.mark.parametrize(
    ("text", "value"),
    [("8", 8), ("8.0", 8), ("8e3", 8000), ("6.000E+03", 6000), ("1 024", 1024), ("1,024,000", 1_024_000), ("１２", 12)],
)
def test_integers_are_parsed_in_many_notations(text: str, value: int) -> None:
    assert parse_integer(text) == value


def test_ambiguous_thousands_separator_is_rejected() -> None:
    for text in ("2,000", "2.000"):
        with pytest.raises(ValueError, match=r"could mean .*; write it without thousands separators"):
            parse_integer(text)
        assert parse_integer(text, text[1].translate({44: 46, 46: 44})) == 2000
    for none in ("5²", "nan", "about 5", ""):
        with pytest.raises(ValueError, match="is not a number"):
            parse_number(none)


def test_decimal_comma_is_detected_from_a_single_number() -> None:
    for text in ("0,5", "1.234,5"):
        with pytest.raises(DecimalComma):
            parse_number(text)
    assert parse_number("1.234,5", ",") == 1234.5


def test_mapping_values_are_independent_of_files_decimal_separator(tmp_path: Path) -> None:
    path = tmp_path / "vms.csv"
    path.write_text("0;0,5;>24\n60;1,5;4\n")
    mapping = Mapping(
        header=False, arrive=TraceColumn(0, "s"), memory=TraceColumn(1, "GiB"), cpu=TraceColumn(2, values={">24": 30.5})
    )
    assert [visit.demand for visit in read_visits(path, mapping)[0]] == [Demand(30_500, 512), Demand(4000, 1536)]


def test_decimal_point_in_time_is_flagged_in_semicolon_separated_file(tmp_path: Path) -> None:
    path = tmp_path / "outages.csv"
    for separator, doubts in ((",", []), (";", ["periods in numbers are read as decimal points (such as 1.200)"])):
        path.write_text(separator.join(("node", "down_s", "up_s\nn1", "1", "1.200\n")))
        findings = Findings(path, strict=True)
        assert read_outages(path, ["n1"], findings) == [Outage(0, 1.0, 1.2)]
        assert findings.assumed == doubts


def test_file_with_only_header_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_text("cpu_milli,memory_mib\n")
    with pytest.raises(BadTrace, match="the file has no rows below its header"):
        read_pods(path)


MACHINE = (
    "CPU cores;CPU usage [%];Memory capacity provisioned [KB];Memory usage [KB]\n4;12.5;4096;1024\n4;50.0;4096;2048\n"
)


@pytest.mark.parametrize(
    "text",
    [
        MACHINE,
        MACHINE.replace(".", ","),
        MACHINE.replace(";", ","),
        f"A machine\n\n{MACHINE}",
        f"sep=;\n{MACHINE}",
    ],
    ids=["as it comes", "decimal commas", "commas", "a title", "a line for Excel"],
)
def test_machine_recordings_are_read_after_spreadsheet_export(text: str, tmp_path: Path) -> None:
    (tmp_path / "1.csv").write_text(text)
    ((demand, cpu, memory, *_),) = read_machines(tmp_path)[0]
    assert (demand, list(cpu), list(memory)) == (Demand(4000, 4), [0.125, 0.5], [0.25, 0.5])


def test_machine_recording_without_rows_is_reported(tmp_path: Path) -> None:
    (tmp_path / "1.csv").write_text(MACHINE.partition("\n")[0])
    with pytest.raises(BadTrace, match=r"1\.csv: the file has no rows below its header"):
        read_machines(tmp_path)


def test_times_are_durations_or_dates_with_year_first() -> None:
    assumptions: list[str] = []
    assert parse_duration_s("1-02:03:04") == parse_duration_s("1 day, 2:03:04") == 93_784
    for text in ("2026-01-31T12:00:00Z", "2026/1/31 13:00 +01:00", "2026-01-31 12:00:00.000000 UTC"):
        assert parse_timestamp_s(text, assumptions.append) == 1_769_860_800
    assert not assumptions
    assert parse_timestamp_s("2026-01-31 12:00", assumptions.append) == 1_769_860_800
    assert len(assumptions) == 1
    with pytest.raises(ValueError, match=r"'32\.04\.2026' is not a valid date with the day first"):
        parse_timestamp_s("32.04.2026", assumptions.append)
    with pytest.raises(ValueError, match=r"'3/4/2026' could have the day or the month first; write the year first, or"):
        parse_timestamp_s("3/4/2026", assumptions.append)
    with pytest.raises(ValueError, match=r"'soon' is not a time; use seconds, 1-02:03:04 or 2026-01-31T12:00:00"):
        Findings("a.csv").time_s("soon")


@pytest.mark.parametrize(
    "text", ["31-Jan-2026", "31 january 2026", "January 31, 2026", "Jan 31 2026 0:00", "2026/1/31"]
)
def test_dates_with_month_names_are_parsed(text: str) -> None:
    assert Findings("a.csv").time_s(text) == 1_769_817_600


def test_implausible_times_and_duplicate_columns_are_reported(tmp_path: Path) -> None:
    path = tmp_path / "sacct.txt"
    path.write_text("JobID|Submit|ElapsedRaw|TimelimitRaw|AllocCPUS|Submit\n1|1767225600000|60|1|1|0\n")
    assert read_sacct(path, 8).bad.assumed == [
        "column 'Submit' appears more than once, and the first occurrence is used",
        "times go up to 1.77e+12 seconds (are they in ms or us?)",
    ]


def test_category_column_matches_after_pandas_float_conversion(tmp_path: Path) -> None:
    assert [normalize_category(text) for text in (" 1.0", "1", "v1.0", "12.5")] == ["1", "1", "v1.0", "12.5"]
    path = tmp_path / "jobs.csv"
    path.write_text("kind,at,long,cores\n1.0,0,5,2\n2.0,0,5,2\n")
    mapping = Mapping(
        submit=TraceColumn("at", "s"),
        run=TraceColumn("long", "s"),
        processors=TraceColumn("cores"),
        keep=Keep("kind", ["1"]),
    )
    assert len(read_jobs(path, mapping, 8).workload) == 1
    other = Mapping(submit=mapping.submit, run=mapping.run, processors=mapping.processors, keep=Keep("kind", ["web"]))
    with pytest.raises(BadTrace, match="2 left out: 'kind' is not 'web'"):
        read_jobs(path, other, 8)


def test_fractional_gpus_are_read_and_missing_unit_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "tasks.csv"
    path.write_text("at,cores,gpus\n0,1,0.5\n0,1,1.5\n")
    visits, findings = read_visits(
        path, Mapping(arrive=TraceColumn("at"), cpu=TraceColumn("cores", "cores"), gpus=TraceColumn("gpus"))
    )
    assert [(visit.demand.gpus, visit.demand.gpu_milli) for visit in visits] == [(1, 500), (2, 1000)]
    assert findings.assumed == [
        "the mapping has no unit for these columns, so the defaults apply: arrive (s)",
        "fractional GPUs are rounded up (such as 1.5 to 2)",
    ]


def test_values_beyond_the_header_are_reported(tmp_path: Path) -> None:
    (tmp_path / "outages.csv").write_text("node,down_s,up_s\nn1,1,5,9\n")
    findings = Findings(tmp_path / "outages.csv")
    read_outages(findings.path, ["n1"], findings)
    assert findings.assumed == ["values beyond the last column are ignored (such as line 2)"]


def test_misspelt_column_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_text("cpu_milli,memory_mib,gpu_num\n1,2,1\n")
    assert "did you mean 'gpu_num'?" in " ".join(read_pods(path)[1].assumed)


def test_usage_values_too_large_for_fractions_are_read_as_percentages(tmp_path: Path) -> None:
    path = tmp_path / "usage.csv"
    path.write_text("time_s,cpu,memory\n0,25,50\n300,75,50\n")
    series, findings = read_series(path)
    assert [tuple(step) for _, step in zip(range(2), series.of(1, 0.0), strict=False)] == [
        (0, 0.25, 0.5),
        (300, 0.75, 0.5),
    ]
    assert "read as percentages" in findings.assumed[0]


def test_implausible_node_sizes_are_flagged(tmp_path: Path) -> None:
    path = tmp_path / "nodes.csv"
    path.write_text("sn,cpu_milli,memory_mib\nn1,64,256\nn2,64,274877906944\n")
    assert read_nodes(path)[1].assumed == [
        "no node has more than 64 millicores (are the values in cores?)",
        "a node has 262144 TiB of memory (are the values in bytes?)",
    ]


CLUSTER = '[[node]]\nname = "big"\ncpu = 4\nmemory = 256\n'


def test_toml_may_have_byte_order_mark_and_implausible_amounts_are_flagged(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_bytes(CLUSTER.encode(encoding))
        findings = Findings(path)
        assert read_cluster(path, findings).specs[0].cpu_milli == 4000
        assert findings.assumed == [
            "node big: memory: 256 bytes is implausibly small (did you omit a unit, as in 256G?)"
        ]


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("cpu = 4", "cpu = [4]", "node big: cpu: expected a number or a string, got a list"),
        ("cpu = 4", 'cpu = 4\ncount = "2"', "node big: count: expected an integer, got a string"),
        ("cpu = 4", "", "node big: cpu: is required"),
        ("cpu = 4", "cpu = 4\ncpus = 4", "node big: cpus: is an unknown field"),
        ('"big"', '"gro\u00df"', "node gro\u00df: name: use up to 63 ASCII letters"),
        ("[[node]]", "[[nodes]]", r"nodes: is an unknown field; define each node type in a \[\[node\]\] table"),
    ],
)
def test_invalid_cluster_field_is_reported_by_name(old: str, new: str, why: str, tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text(CLUSTER.replace(old, new), encoding="utf-8")
    with pytest.raises(BadTrace, match=why):
        read_cluster(path)


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("# Köln\n".encode("cp1252"), "line 1 is not valid UTF-8; save the file as UTF-8"),
        ("arrive\u00a0= 1\n".encode(), r"line 1, column 7\): '\\xa0'"),
        (b"#" * (17 << 20), "is larger than 16 MiB"),
    ],
)
def test_unreadable_toml_error_shows_location(content: bytes, why: str, tmp_path: Path) -> None:
    path = tmp_path / "mapping.toml"
    path.write_bytes(content)
    with pytest.raises(BadTrace, match=why):
        read_mapping(path)
