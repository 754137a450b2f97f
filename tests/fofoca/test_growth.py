"""The work for a directory grows with its depth and its ignore rules, and endless arguments are refused."""

import cProfile
import itertools
import os
import re
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fofoca import job_body
from fofoca.archives import ArchiveError, extract, pack_path
from fofoca.errors import InvalidArgument
from fofoca.requirements import read_requirements
from fofoca.reruns import rerun_of
from fofoca.result_names import ResultNames
from fofoca.sync_selection import Selection
from node.containers.allocations.directory_copies import hide_deleted_artifacts
from scheduler.model import row_limits
from scheduler.model.job import MAX_TASKS_PER_JOB
from tests.fofoca.test_archives import tar_of
from tests.fofoca.test_sync import merge, select, write


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def count_calls(work: Callable[[], object]) -> int:
    with cProfile.Profile() as profile:
        work()
    return sum(entry.callcount for entry in profile.getstats())


def download(source: Path, target: Path) -> Callable[[], object]:
    chunks = list(pack_path(".", source).chunks())
    return lambda: extract(chunks, target, local_names=ResultNames(target))


def send(source: Path, _target: Path) -> Callable[[], object]:
    write(source, {".gitignore": "**/d/*.o\n*.log", "a.log": ""})
    return lambda: select(source).undecided()


def merge_into(source: Path, target: Path) -> Callable[[], object]:
    return lambda: merge({"": source}, target)


def set_aside(source: Path, target: Path) -> Callable[[], object]:
    (target / "d").touch()
    return lambda: merge({"": source}, target)


def resume(source: Path, target: Path) -> Callable[[], object]:
    download(source, target)()
    return lambda: hide_deleted_artifacts(target, [source], ["d"])


@pytest.mark.parametrize("prepare", [download, send, merge_into, set_aside, resume])
def test_work_grows_linearly_with_the_depth_of_a_directory(tmp_path, prepare):
    def calls(depth: int) -> int:
        source = write(tmp_path / f"source{depth}", {f"{'d/' * level}file": "" for level in range(1, depth + 1)})
        (tmp_path / f"target{depth}").mkdir()
        return count_calls(prepare(source, tmp_path / f"target{depth}"))

    calls(1)  # This imports the lazy modules.
    assert calls(100) < 12 * calls(10)


@pytest.mark.parametrize("earlier", ["a/link", "a/link2/file", "a/lin/file", "b/link/file"])
def test_link_is_not_taken_for_a_directory_that_was_checked_before(tmp_path, earlier):
    (tmp_path / "outside").mkdir()
    link = ("a/link", tarfile.SYMTYPE, str(tmp_path / "outside"))
    between = [] if earlier == "a/link" else [(earlier, tarfile.REGTYPE, "")]
    for kind in (tarfile.REGTYPE, tarfile.DIRTYPE):
        with pytest.raises(ArchiveError, match="symbolic link"):
            extract(tar_of(link, *between, ("./a//link/file", kind, "")), tmp_path / "target")
    assert not os.listdir(tmp_path / "outside")


def test_link_cannot_replace_a_directory_that_was_checked_before(tmp_path):
    (tmp_path / "outside").mkdir()
    link = ("a", tarfile.SYMTYPE, str(tmp_path / "outside"))
    with pytest.raises(IsADirectoryError):
        extract(tar_of(("a", tarfile.DIRTYPE, ""), link, ("a/file", tarfile.REGTYPE, "")), tmp_path / "target")
    assert not os.listdir(tmp_path / "outside")


def test_no_result_is_written_below_a_local_link(tmp_path):
    names = ["a/b/c/one", "a/b/c/two", "a/b/three", "a/bb/four"]
    staged = write(tmp_path / "staged", dict.fromkeys(names, ""))
    for name in ("outside/c", "project/a"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "project/a/b").symlink_to(tmp_path / "outside")
    assert merge({"": staged}, tmp_path / "project")
    assert list((tmp_path / "outside").rglob("*")) == [tmp_path / "outside/c"]
    assert [(tmp_path / "project/fofoca-7" / name).exists() for name in names] == [True, True, True, False]


@pytest.mark.parametrize(
    "pattern", ["sample_{0}_.e{0}", "/dir/sample_{0}_*", "*.e{0}", "**/[Ss]ample_{0}_*", "sample*_{0}_*", "d*/*_{0}_*"]
)
@pytest.mark.parametrize("name", [".gitignore", ".fofocaignore"])
def test_work_grows_linearly_with_ignore_rules_and_files(tmp_path, name, pattern):
    def calls(count: int) -> int:
        numbers = range(1000, 1000 + count)
        root = write(tmp_path / str(count), {f"dir/sample_{number}_.e{number}": "" for number in numbers})
        write(root, {name: "\n".join(map(pattern.format, numbers[::5]))})
        selection = Selection(root, ())
        re.purge()
        total = count_calls(lambda: (selection.add_directory(()), selection.undecided()))
        assert len(selection.entries) == 2 + count * 4 // 5
        return total

    calls(5)
    assert calls(300) < 11 * calls(30)


def endless(item: Callable[[int], object], allowed: int) -> Iterator[object]:
    yield from map(item, range(allowed))
    pytest.fail("The argument was read beyond its limit.")


@pytest.mark.parametrize("keyword", ["each_line", "each_row"])
def test_table_is_refused_at_the_limits_of_the_api(keyword, monkeypatch):
    limits = (row_limits.ROWS_MAX, row_limits.TABLE_BYTES_MAX, MAX_TASKS_PER_JOB)
    assert limits == (job_body.ROWS_MAX, job_body.TABLE_BYTES_MAX, job_body.ITEMS_MAX)
    monkeypatch.setattr(job_body, "ROWS_MAX", 200)
    for value, count in (("x", 200), ("x" * (row_limits.ROW_BYTES_MAX - 1), 128)):
        row = {"a": value} if keyword == "each_row" else value
        assert job_body.job_body("true", {keyword: itertools.repeat(row, count)})["rows"]["values"] == [[value]] * count
        with pytest.raises(InvalidArgument, match="at most 200 rows and 4 MiB"):
            job_body.job_body("true", {keyword: endless(lambda _, row=row: row, count + 1)})


@pytest.mark.parametrize("rows", [[], [{"a": 1}, {"b": 2}], [{}, {"a": 1}], ["a"]])
def test_table_needs_rows_with_the_same_keys(rows):
    with pytest.raises(InvalidArgument, match="each_row"):
        job_body.job_body("true", {"each_row": rows})


def option(keyword: str) -> Callable[[object], object]:
    return lambda items: job_body.job_body("true", {keyword: items})


@pytest.mark.parametrize(
    ("read", "item"),
    [
        (option("array"), int),
        (option("dependency"), lambda number: number + 1),
        (option("upload"), str),
        (option("mail_type"), lambda _: "END"),
        (lambda items: job_body.job_body(items, {}), str),
        (lambda items: rerun_of(1, items, no_resume=False), str),
        (read_requirements, "package{}".format),
    ],
)
def test_endless_list_is_refused(read, item, monkeypatch):
    monkeypatch.setattr(job_body, "ITEMS_MAX", 20)
    assert read(map(item, range(20))) == read([*map(item, range(20))])
    with pytest.raises(InvalidArgument, match="more than 20 items"):
        read(endless(item, 21))
