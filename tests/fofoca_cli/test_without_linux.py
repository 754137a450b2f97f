"""The commands work without Linux's own functions, and without `fork`."""

import multiprocessing
import os

import pytest

from sim.planning.sweep import parallel_map
from tests.other_systems.laptop import laptop

pytestmark = pytest.mark.slow


@pytest.fixture
def mac(tmp_path):
    with laptop("macos", tmp_path) as machine:
        yield machine


def test_every_command_loads(mac, tmp_path):
    program = "from fofoca_cli import command_tree, program\nprint(len(list(command_tree.walk(program.program))))"
    assert int(mac.python(tmp_path, program)[0]) > 150


@pytest.mark.parametrize("command", ["agent --config /etc/passwd", "lab up", "node check", "cluster create"])
def test_command_for_hosts_says_so_in_one_line(mac, tmp_path, command):
    ran = mac(tmp_path, *command.split())
    assert ran.returncode == 2
    assert ran.stderr.endswith(b"` does not work on macOS. Run it on a Linux host.\n")
    assert ran.stderr.count(b"\n") == 1


def test_planner_runs_in_several_processes(mac, tmp_path):
    mac.ok(tmp_path, "sim", "model", "lublin", "--jobs", 50, "--seed", 1, "-o", "jobs.swf")
    size = ("sim", "size", "jobs.swf", "--target", "mean_wait<1h", "--node-type", "a:cpu=8,memory=32G,price=1")
    with laptop("linux", tmp_path) as linux:
        assert mac.ok(tmp_path, *size) == linux.ok(tmp_path, *size)


def test_workers_receive_a_closure_without_fork(monkeypatch):
    monkeypatch.setattr(multiprocessing, "get_all_start_methods", lambda: ["spawn"])
    factor = 3
    results = parallel_map(lambda number: (number * factor, os.getpid()), range(5), processes=2)
    assert [value for value, _ in results] == [0, 3, 6, 9, 12]
    assert os.getpid() not in dict(results).values()
