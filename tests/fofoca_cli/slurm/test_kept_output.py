"""A rerun never truncates another run's output, in the native programs and in a step on several nodes."""

import ctypes
import os
import subprocess

import pytest

from fofoca_cli.slurm.commands.output_files import _start_output_file
from node.base.notation.task_ranges import KEPT_OUTPUT_SUFFIX
from node.containers.runtime.compiler import SHARED_DIRECTORY

NO_ATTRIBUTES = "#include <errno.h>\nlong unsupported() { errno = ENOTSUP; return -1; }"


@pytest.fixture(scope="module", params=["attributes", "no attributes"])
def library(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("native") / "kept.so"
    command = ["cc", "-D_GNU_SOURCE", "-shared", "-fPIC", "-o", path, SHARED_DIRECTORY / "kept_output.c", "-xc", "-"]
    if request.param == "no attributes":
        command.append("-Dfgetxattr=unsupported")
    subprocess.run(command, input=NO_ATTRIBUTES, text=True, check=True)
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "no attributes":
            patch.setattr("fofoca_cli.slurm.commands.output_files.WRITER_ATTRIBUTE", "unsupported.namespace")
        yield ctypes.CDLL(str(path))


@pytest.fixture
def write(library, tmp_path, monkeypatch):
    def write_line(kind, rerun, text):
        suffix = f".before-{rerun}" if rerun else ""
        monkeypatch.setenv(KEPT_OUTPUT_SUFFIX, suffix)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        if kind == "gang step":
            _start_output_file(str(tmp_path / "out"), suffix)
        else:
            flags |= os.O_TRUNC
        with open(library.open_output_file(-1, bytes(tmp_path / "out"), flags, kind != "script"), "a") as file:
            print(text, file=file)

    return write_line


def stored_lines(directory):
    return sorted(line for path in directory.iterdir() for line in path.read_text().split())


@pytest.mark.parametrize("kind", ["script", "step", "gang step"])
def test_interleaved_runs_lose_no_output(write, tmp_path, kind):
    (tmp_path / "out.before-1").write_text("a\n")
    for rerun, text in [(0, "b"), (1, "c"), (2, "d"), (1, "overwritten"), (0, "e"), (1, "f")]:
        write(kind, rerun, text)
        if text == "overwritten":
            assert stored_lines(tmp_path) == [*"abcd", text]
    assert stored_lines(tmp_path)[-2:] == ["e", "f"]


def test_array_shares_one_file(write, tmp_path):
    write("script", 0, "first")
    for index in range(30):
        write("script", 1, index)
    assert sorted(os.listdir(tmp_path)) == ["out", "out.before-1"]


@pytest.mark.parametrize("kind", ["step", "gang step"])
def test_second_step_replaces_the_first(write, tmp_path, kind):
    for rerun, text in [(0, "earlier"), (1, "first"), (1, "second")]:
        write(kind, rerun, text)
    assert (tmp_path / "out").read_text() == "second\n"
    assert (tmp_path / "out.before-1").read_text() == "earlier\n"


@pytest.mark.parametrize("kind", ["step", "gang step"])
@pytest.mark.parametrize(
    ("rerun", "before", "after"),
    [
        (0, {"out": "old"}, {"out": "new"}),
        (1, {}, {"out": "new"}),
        (1, {"out": ""}, {"out": "new"}),
        (1, {"out": "old"}, {"out": "new", "out.before-1": "old"}),
        (1, {"out": "old", "out.before-1": "older"}, {"out": "new", "out.before-1.2": "old"}),
        (1, {"out": "old ", "out.before-1": "", **{f"out.before-1.{n}": "" for n in range(2, 11)}}, {"out": "old new"}),
    ],
)
def test_c_and_python_keep_the_same_files(write, tmp_path, kind, rerun, before, after):
    for name, text in before.items():
        (tmp_path / name).write_text(text)
    write(kind, rerun, "new")
    assert {path.name: path.read_text().strip() for path in tmp_path.iterdir()} == before | after
