"""The one reader of traces and tables: what editors, spreadsheets and shells do to a file changes nothing in it.

Where a file can be read in two ways, the message has the value and what to do; what was assumed is told.
"""

from __future__ import annotations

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
from sim.text_files import Findings
from sim.traces.machines import read_machines
from sim.traces.mapped import Column, Keep, Mapping, read_jobs, read_mapping, read_visits
from sim.traces.openb import read_nodes, read_pods
from sim.traces.openb import read_visits as read_pod_visits
from sim.traces.sacct import read_sacct
from sim.values import DecimalComma, kind_of, moment_s, number, span_s, whole

PODS = "name,cpu_milli,memory_mib,creation_time,deletion_time\nzoë,1500,2048,0,60\nbo,4000,512,5.5,\n"
VISITS = [Visit(0.0, 60.0, Demand(1500, 2048)), Visit(5.5, float("inf"), Demand(4000, 512))]


def anew(old: str, new: str) -> Callable[[str], bytes]:
    return lambda text: text.replace(old, new).encode()


SAVED: dict[str, Callable[[str], bytes]] = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16, by PowerShell": lambda text: text.encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "gzip of a marked file": lambda text: gzip.compress(text.encode("utf-8-sig")),
    "lines of Windows": anew("\n", "\r\n"),
    "lines of an old Mac": anew("\n", "\r"),
    "semicolons": anew(",", ";"),
    "semicolons and decimal commas": lambda text: text.replace(",", ";").replace("5.5", "5,5").encode(),
    "tabs": anew(",", "\t"),
    "bars": anew(",", "|"),
    "blanks after separators": anew(",", ", "),
    "separators at the ends": anew("\n", ",\n"),
    "pandas' whole numbers": lambda text: text.replace("2048", "2048.0").replace("4000", "4000.0").encode(),
    "names in other words": anew("cpu_milli,memory_mib", 'CPU milli,"Memory-MiB"'),
    "a line for Excel": lambda text: b"sep=,\n" + text.encode(),
    "empty lines": anew("\n", "\n\n"),
    "a sum below": lambda text: text.encode() + b"Total,5500,2560,5.5,60\n",
}  # fmt: skip


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_however_a_table_was_saved_it_says_the_same(save: Callable[[str], bytes], tmp_path: Path) -> None:
    path = tmp_path / "pods"
    path.write_bytes(save(PODS))
    visits, said = read_pod_visits(path)
    assert (visits, said.count) == (VISITS, 0)


def test_titles_above_the_names_and_letters_of_a_code_page_are_told(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_bytes(f"Pods of März\n\n{PODS}".encode("cp1252"))
    visits, said = read_pod_visits(path)
    assert visits == VISITS
    assert said.assumed == [
        "'März' is not UTF-8; such letters are read as Windows-1252",
        "its columns are named in line 3; what is above does not count",
    ]


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (lzma.compress(PODS.encode()), "is packed with xz; unpack it first"),
        (bz2.compress(PODS.encode()), "is packed with bzip2; unpack it first"),
        (b"PK\x03\x04" + bytes(26) + b"pods.csv", "is packed with zip; unpack it first"),
        (b"PK\x03\x04" + bytes(26) + b"[Content_Types].xml", "is a workbook; save it as CSV"),
        (b"PAR1" + bytes(99), "is Parquet; write it as CSV"),
        (b"\n<!DOCTYPE html>\n<html>", "is a web page"),
        (b'{"tasks": []}', "is JSON; a table is needed"),
        (b'{"jobs": [', "is no whole JSON document"),
    ],
)
def test_what_is_no_text_is_called_by_its_name(content: bytes, why: str, tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_bytes(content)
    with pytest.raises(BadTrace, match=why):
        read_pods(path)


def test_an_archive_that_was_sent_as_text_cannot_be_unpacked(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv.gz"
    rows = "".join(f"{place * 7919 % 1009},{place}\n" for place in range(2000))
    path.write_bytes(gzip.compress(rows.encode(), mtime=0).replace(b"\n", b"\r\n"))
    with pytest.raises(BadTrace, match=r"cannot be unpacked: .*; was it sent in text mode\?"):
        read_pods(path)


def test_what_is_hopeless_is_refused_before_its_end(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_bytes(gzip.compress(bytes(4 << 20)))
    with pytest.raises(BadTrace, match=r"has a line of more than 1 MiB; is it text\?"):
        read_pods(path)
    path.write_text("cpu_milli,memory_mib\n" + "a,b\n" * 100_001)
    with pytest.raises(BadTrace, match=r"nothing good in its first 100001 lines .*line 2: cpu_milli: 'a' is no whole"):
        read_pods(path)


@pytest.mark.parametrize(
    ("text", "value"),
    [("8", 8), ("8.0", 8), ("8e3", 8000), ("6.000E+03", 6000), ("1 024", 1024), ("1,024,000", 1_024_000), ("１２", 12)],
)
def test_whole_numbers_have_many_spellings(text: str, value: int) -> None:
    assert whole(text) == value


def test_a_number_that_may_be_two_is_neither() -> None:
    for text in ("2,000", "2.000"):
        with pytest.raises(ValueError, match=r"may be .*; write it without separators between thousands"):
            whole(text)
        assert whole(text, text[1].translate({44: 46, 46: 44})) == 2000
    for none in ("5²", "nan", "about 5", ""):
        with pytest.raises(ValueError, match="is no number"):
            number(none)


def test_one_number_can_say_how_fractions_are_written() -> None:
    for text in ("0,5", "1.234,5"):
        with pytest.raises(DecimalComma):
            number(text)
    assert number("1.234,5", ",") == 1234.5


def test_a_mappings_own_numbers_are_plain_whatever_the_files_are(tmp_path: Path) -> None:
    path = tmp_path / "vms.csv"
    path.write_text("0;0,5;>24\n60;1,5;4\n")
    mapping = Mapping(header=False, arrive=Column(0, "s"), memory=Column(1, "GiB"), cpu=Column(2, values={">24": 30.5}))
    assert [each.demand for each in read_visits(path, mapping)[0]] == [Demand(30_500, 512), Demand(4000, 1536)]


def test_a_point_in_a_time_is_doubted_where_commas_separate_no_columns(tmp_path: Path) -> None:
    path = tmp_path / "outages.csv"
    for separator, doubts in ((",", []), (";", ["a point is taken as a decimal one (such as 1.200)"])):
        path.write_text(separator.join(("node", "down_s", "up_s\nn1", "1", "1.200\n")))
        said = Findings(path, strict=True)
        assert read_outages(path, ["n1"], said) == [Outage(0, 1.0, 1.2)]
        assert said.assumed == doubts


def test_a_file_with_a_header_alone_is_told_so(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_text("cpu_milli,memory_mib\n")
    with pytest.raises(BadTrace, match="nothing is below its header"):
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
def test_recorded_machines_may_have_been_through_a_spreadsheet(text: str, tmp_path: Path) -> None:
    (tmp_path / "1.csv").write_text(text)
    ((demand, cpu, memory, *_),) = read_machines(tmp_path)[0]
    assert (demand, list(cpu), list(memory)) == (Demand(4000, 4), [0.125, 0.5], [0.25, 0.5])


def test_a_recorded_machine_without_rows_is_told(tmp_path: Path) -> None:
    (tmp_path / "1.csv").write_text(MACHINE.partition("\n")[0])
    with pytest.raises(BadTrace, match=r"1\.csv: nothing is below its header"):
        read_machines(tmp_path)


def test_times_are_spans_or_dates_with_the_year_first() -> None:
    heard: list[str] = []
    assert span_s("1-02:03:04") == span_s("1 day, 2:03:04") == 93_784
    for text in ("2026-01-31T12:00:00Z", "2026/1/31 13:00 +01:00", "2026-01-31 12:00:00.000000 UTC"):
        assert moment_s(text, heard.append) == 1_769_860_800
    assert not heard
    assert moment_s("2026-01-31 12:00", heard.append) == 1_769_860_800
    assert len(heard) == 1
    with pytest.raises(ValueError, match=r"'32\.04\.2026' is no date with the day first"):
        moment_s("32.04.2026", heard.append)
    with pytest.raises(ValueError, match=r"'3/4/2026' may have the day or the month first; write the year first, or"):
        moment_s("3/4/2026", heard.append)
    with pytest.raises(ValueError, match=r"'soon' is no time: write seconds, 1-02:03:04 or 2026-01-31T12:00:00"):
        Findings("a.csv").time_s("soon")


@pytest.mark.parametrize(
    "text", ["31-Jan-2026", "31 january 2026", "January 31, 2026", "Jan 31 2026 0:00", "2026/1/31"]
)
def test_a_month_may_have_its_name(text: str) -> None:
    assert Findings("a.csv").time_s(text) == 1_769_817_600


def test_times_that_no_trace_reaches_and_columns_of_one_name_are_told(tmp_path: Path) -> None:
    path = tmp_path / "sacct.txt"
    path.write_text("JobID|Submit|ElapsedRaw|TimelimitRaw|AllocCPUS|Submit\n1|1767225600000|60|1|1|0\n")
    assert read_sacct(path, 8).bad.assumed == [
        "there are several columns 'Submit': the first counts",
        "its times go up to 1.77e+12 seconds; are they in ms or us?",
    ]


def test_a_column_of_kinds_is_the_same_after_pandas(tmp_path: Path) -> None:
    assert [kind_of(text) for text in (" 1.0", "1", "v1.0", "12.5")] == ["1", "1", "v1.0", "12.5"]
    path = tmp_path / "jobs.csv"
    path.write_text("kind,at,long,cores\n1.0,0,5,2\n2.0,0,5,2\n")
    mapping = Mapping(
        submit=Column("at", "s"), run=Column("long", "s"), processors=Column("cores"), keep=Keep("kind", ["1"])
    )
    assert len(read_jobs(path, mapping, 8).workload) == 1
    other = Mapping(submit=mapping.submit, run=mapping.run, processors=mapping.processors, keep=Keep("kind", ["web"]))
    with pytest.raises(BadTrace, match="2 left out: 'kind' is not 'web'"):
        read_jobs(path, other, 8)


def test_a_gpu_may_be_shared_and_a_missing_unit_is_told(tmp_path: Path) -> None:
    path = tmp_path / "tasks.csv"
    path.write_text("at,cores,gpus\n0,1,0.5\n0,1,1.5\n")
    visits, said = read_visits(path, Mapping(arrive=Column("at"), cpu=Column("cores", "cores"), gpus=Column("gpus")))
    assert [(each.demand.gpus, each.demand.gpu_milli) for each in visits] == [(1, 500), (2, 1000)]
    assert said.assumed == [
        "its mapping names no unit for arrive (s)",
        "parts of GPUs are rounded up (such as 1.5 to 2)",
    ]


def test_a_column_that_looks_misspelt_is_told(tmp_path: Path) -> None:
    path = tmp_path / "pods.csv"
    path.write_text("cpu_milli,memory_mib,gpu_num\n1,2,1\n")
    assert "is 'gpu_num' meant?" in " ".join(read_pods(path)[1].assumed)


def test_shares_that_can_only_be_per_cent_are_taken_as_such(tmp_path: Path) -> None:
    path = tmp_path / "usage.csv"
    path.write_text("time_s,cpu,memory\n0,25,50\n300,75,50\n")
    series, said = read_series(path)
    assert [tuple(step) for _, step in zip(range(2), series.of(1, 0.0), strict=False)] == [
        (0, 0.25, 0.5),
        (300, 0.75, 0.5),
    ]
    assert "per cent" in said.assumed[0]


def test_amounts_that_no_node_has_are_doubted(tmp_path: Path) -> None:
    path = tmp_path / "nodes.csv"
    path.write_text("sn,cpu_milli,memory_mib\nn1,64,256\nn2,64,274877906944\n")
    assert read_nodes(path)[1].assumed == [
        "no node has more than 64 thousandths of a core; are these cores?",
        "a node has 262144 TiB of memory; are these bytes?",
    ]


CLUSTER = '[[node]]\nname = "big"\ncpu = 4\nmemory = 256\n'


def test_toml_may_begin_with_a_mark_and_doubtful_amounts_are_told(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_bytes(CLUSTER.encode(encoding))
        said = Findings(path)
        assert read_cluster(path, said).specs[0].cpu_milli == 4000
        assert said.assumed == ["node big: memory: 256 bytes is no memory of a node; is 256G meant?"]


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("cpu = 4", "cpu = [4]", "node big: cpu: expected a number or a text in quotes, got a list"),
        ("cpu = 4", 'cpu = 4\ncount = "2"', "node big: count: expected a whole number, got a text in quotes"),
        ("cpu = 4", "", "node big: cpu: must be there"),
        ("cpu = 4", "cpu = 4\ncpus = 4", "node big: cpus: is an unknown field"),
        ('"big"', '"gro\u00df"', "node gro\u00df: name: expected up to 63 of the letters A to Z"),
        ("[[node]]", "[[nodes]]", r"nodes: is an unknown field; each kind of node begins with \[\[node\]\]"),
    ],
)
def test_a_wrong_field_is_named_in_words(old: str, new: str, why: str, tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text(CLUSTER.replace(old, new), encoding="utf-8")
    with pytest.raises(BadTrace, match=why):
        read_cluster(path)


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("# Köln\n".encode("cp1252"), "line 1: 'Köln' is not UTF-8; save it as UTF-8"),
        ("arrive\u00a0= 1\n".encode(), r"line 1, column 7\): '\\xa0'"),
        (b"#" * (17 << 20), "is larger than 16 MiB"),
    ],
)
def test_toml_that_cannot_be_read_names_the_place(content: bytes, why: str, tmp_path: Path) -> None:
    path = tmp_path / "mapping.toml"
    path.write_bytes(content)
    with pytest.raises(BadTrace, match=why):
        read_mapping(path)
