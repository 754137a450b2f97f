"""Test the command-line behaviour that scripts rely on, on a real lab of three nodes.

The lab uses LXC when run as root, and plain processes otherwise. The tests share the lab and run in file order. Tests
that kill nodes come last, and each restarts the nodes that it killed.
"""

import os
import re
import signal
import subprocess
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow]

SMALL = ("--cpu", "100m", "--memory", "32M", "--image", "busybox")
COUNT = "i=0; while :; do i=$((i+1)); echo $i; sleep 0.2; done"
EXIT_ON_SIGNAL = "trap 'exit 7' USR1; echo ready; while :; do sleep 0.2; done"


@pytest.fixture(scope="module", autouse=True)
def lab(fofoca: CommandLine) -> dict[str, Any]:
    fofoca.ok("lab", "up", "--nodes", 3)
    status: dict[str, Any] = fofoca.ok("lab", "status", "--json").json
    return status


@pytest.fixture(scope="module")
def rootfs(lab: dict[str, Any], tmp_path_factory: pytest.TempPathFactory) -> Path:
    from node.host.errors import HostError
    from node.images.busybox import build_busybox_rootfs

    directory = tmp_path_factory.mktemp("image") / "rootfs"
    try:
        build_busybox_rootfs(directory)
    except HostError as error:
        if lab["runtime"] == "lxc":
            pytest.skip(str(error))
        (directory / "bin").mkdir(parents=True)
        (directory / "bin" / "sh").write_text("not needed by plain processes\n")
    return directory


@pytest.fixture(scope="module", autouse=True)
def image(fofoca: CommandLine, rootfs: Path) -> None:
    """Import the image that most tests use. If the lab already has an image with this name, the newer one wins."""
    fofoca.ok("image", "import", "busybox", rootfs)


@pytest.fixture
def lxc_only(lab: dict[str, Any]) -> None:
    if lab["runtime"] != "lxc":
        pytest.skip("needs LXC, which needs root")


@pytest.fixture
def isolated_only(lab: dict[str, Any]) -> None:
    if not lab["isolated"]:
        pytest.skip("needs network namespaces, which need root")


def api_of(lab: dict[str, Any], name: str) -> str:
    return next(str(node["api"]) for node in lab["nodes"] if node["name"] == name)


def find_remote_job(fofoca: CommandLine, home: str, job_ids: list[int]) -> tuple[int, str]:
    """Wait until all the jobs run, and return the ID and node of one that runs outside its home node."""

    def remote_job() -> tuple[int, str] | None:
        tasks = {job_id: fofoca.task(job_id) for job_id in job_ids}
        if any(task["state"] != "running" for task in tasks.values()):
            return None
        return next(((job_id, task["node"]) for job_id, task in tasks.items() if task["node"] != home), None)

    job_id, node = eventually("jobs run, one of them away from home", remote_job)
    return job_id, node


def start_counting(fofoca: CommandLine, home: str, cpu: str) -> int:
    return fofoca.submit(
        "--node-api", home, "--cpu", cpu, "--memory", "32M", "--image", "busybox", "--", "sh", "-c", COUNT
    )  # fmt: skip


def last_count(fofoca: CommandLine, job_id: int) -> int:
    lines = fofoca("logs", job_id).out.splitlines()
    return int(lines[-1]) if lines and lines[-1].isdigit() else 0


# --- Cluster


def test_all_nodes_see_each_other(fofoca: CommandLine, lab: dict[str, Any]) -> None:
    for node in lab["nodes"]:
        seen = fofoca.nodes(node["api"])
        assert {name: document["state"] for name, document in seen.items()} == dict.fromkeys(
            ("n1", "n2", "n3"), "alive"
        )


def test_nodes_report_capacity_and_usage(fofoca: CommandLine) -> None:
    for node in fofoca.nodes().values():
        for amounts in ("capacity", "allocatable", "committed", "used"):
            assert set(node[amounts]) == {"cpu_milli", "memory_bytes"}
            assert all(isinstance(amount, int) and amount >= 0 for amount in node[amounts].values())
        assert set(node["overcommit"]) == {"cpu", "memory"}
        assert node["allocatable"] == {"cpu_milli": 2000, "memory_bytes": 2 << 30}
        assert node["containers"] == 0


def test_lab_exec_runs_command_in_node_network(fofoca: CommandLine, lab: dict[str, Any]) -> None:
    ran = fofoca("lab", "exec", "n2", "--", "sh", "-c", "cat; echo $FOFOCA_API; exit 3", stdin="from stdin\n")
    inside = "http://10.78.0.2:8642" if lab["isolated"] else api_of(lab, "n2")
    assert (ran.code, ran.out) == (3, f"from stdin\n{inside}\n")
    ran = fofoca.ok("lab", "exec", "n2", "--", "fofoca", "submit", *SMALL, "--", "true")
    assert fofoca.job(int(ran.out))["home"] == "n2"
    if lab["isolated"]:
        interfaces = fofoca.ok(
            "lab", "exec", "n2", "--", sys.executable, "-c", "import socket; print(socket.if_nameindex())"
        ).out
        assert "up0" in interfaces
        assert "br0" in interfaces


# --- Jobs


def test_job_runs_and_its_output_is_returned(fofoca: CommandLine) -> None:
    job_id = fofoca.submit("--name", "greeting", *SMALL, "--time", "60s", "--", "sh", "-c", "echo hello; echo oops >&2")
    assert fofoca.ok("wait", job_id, "--timeout", "60s").out == ""
    assert fofoca.ok("logs", job_id).out == "hello\noops\n"
    assert fofoca.ok("logs", job_id, "--stderr").out == "oops\n"
    job = fofoca.job(job_id)
    assert {key: job[key] for key in ("id", "name", "state")} == {
        "id": job_id,
        "name": "greeting",
        "state": "succeeded",
    }
    assert job["home"] in ("n1", "n2", "n3")
    (task,) = job["tasks"]
    assert {key: task[key] for key in ("index", "state", "attempt", "exit_code")} == {
        "index": 0, "state": "succeeded", "attempt": task["attempt"], "exit_code": 0,
    }  # fmt: skip
    assert task["node"] in ("n1", "n2", "n3")
    assert {"index", "state", "node", "attempt", "exit_code", "reason"} <= set(task)


def test_each_array_task_has_separate_output(fofoca: CommandLine) -> None:
    job_id = fofoca.submit(*SMALL, "--array", "0-9", "--", "sh", "-c", "echo task $FOFOCA_TASK_INDEX")
    fofoca.ok("wait", job_id, "--timeout", "60s")
    assert fofoca.ok("logs", job_id, "--task", 3).out == "task 3\n"
    assert sorted(fofoca.ok("logs", job_id).out.splitlines()) == sorted(f"[{n}] task {n}" for n in range(10))
    assert [task["index"] for task in fofoca.job(job_id)["tasks"]] == list(range(10))


def test_exit_codes_are_reported_exactly(fofoca: CommandLine) -> None:
    job_id = fofoca.submit(*SMALL, "--array", "0-2", "--", "sh", "-c", "exit $((FOFOCA_TASK_INDEX * 7))")
    ran = fofoca("wait", job_id, "--timeout", "60s")
    assert ran.code == 1
    assert ran.err.startswith(f"fofoca: job {job_id} ")
    job = fofoca.job(job_id)
    assert job["state"] == "failed"
    assert [(task["state"], task["exit_code"]) for task in job["tasks"]] == [
        ("succeeded", 0), ("failed", 7), ("failed", 14),
    ]  # fmt: skip


def test_time_limit_stops_task(fofoca: CommandLine) -> None:
    job_id = fofoca.submit(*SMALL, "--time", "1s", "--", "sleep", "600")
    assert fofoca("wait", job_id, "--timeout", "30s").code == 1
    assert "time" in fofoca.task(job_id)["reason"]


@pytest.mark.usefixtures("lxc_only")
def test_memory_limit_is_enforced_and_reported(fofoca: CommandLine) -> None:
    eat = "x=$(head -c 200000000 /dev/zero | tr '\\0' a); echo ${#x}"
    job_id = fofoca.submit(*SMALL, "--attempts", 1, "--", "sh", "-c", eat)
    assert fofoca("wait", job_id, "--timeout", "60s").code == 1
    assert "memory" in fofoca.task(job_id)["reason"]


def test_cancel_stops_running_task(fofoca: CommandLine, lab: dict[str, Any]) -> None:
    job_id = fofoca.submit(*SMALL, "--", "sleep", "600")
    eventually("it runs", lambda: fofoca.task(job_id)["state"] == "running")
    fofoca.ok("cancel", job_id)
    assert fofoca("wait", job_id, "--timeout", "30s").code == 1
    assert fofoca.job(job_id)["state"] == "cancelled"
    eventually("nothing is committed", lambda: all(node["containers"] == 0 for node in fofoca.nodes().values()))


def test_logs_follow_exits_when_job_finishes(fofoca: CommandLine) -> None:
    job_id = fofoca.submit(*SMALL, "--", "sh", "-c", "for i in 1 2 3; do echo $i; sleep 0.5; done")
    assert fofoca.ok("logs", "-f", job_id, timeout_s=30).out == "1\n2\n3\n"


# --- Images


def owned_by_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    return entry


def test_tar_archive_imports_with_same_digest_as_directory(fofoca: CommandLine, rootfs: Path, tmp_path: Path) -> None:
    tar = tmp_path / "rootfs.tar.gz"
    with tarfile.open(tar, "w:gz") as archive:
        archive.add(rootfs, arcname=".", filter=owned_by_root)
    fofoca.ok("image", "import", "from-tar:1", tar)
    listed = {f"{image['name']}:{image['tag']}": image for image in fofoca.ok("image", "ls", "--json").json}
    assert re.fullmatch(r"sha256:[0-9a-f]{64}", listed["from-tar:1"]["digest"])
    assert listed["from-tar:1"]["digest"] == listed["busybox:latest"]["digest"], "the same content has the same digest"
    job_id = fofoca.submit("--cpu", "100m", "--memory", "32M", "--image", "from-tar:1", "--", "echo", "from a tar")
    fofoca.ok("wait", job_id, "--timeout", "60s")
    fofoca.ok("image", "rm", "from-tar:1")
    assert "from-tar" not in fofoca.ok("image", "ls").out


def test_exported_image_can_be_imported(fofoca: CommandLine, tmp_path: Path) -> None:
    out = tmp_path / "busybox.tar"
    fofoca.ok("image", "export", "busybox", "-o", out)
    fofoca.ok("image", "import", "again", out)
    digests = {image["name"]: image["digest"] for image in fofoca.ok("image", "ls", "--json").json}
    assert digests["again"] == digests["busybox"]
    fofoca.ok("image", "rm", "again")


# --- User errors


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["submit", *SMALL[:4], "--image", "nosuch", "--", "true"], "nosuch"),
        (["submit", *SMALL[:4], "--image", "../etc", "--", "true"], "../etc"),
        (["submit", "--cpu", "100m", "--memory", "64Q", "--image", "busybox", "--", "true"], "64Q"),
        (["submit", *SMALL, "--array", "9-0", "--", "true"], "9-0"),
        (["submit", *SMALL, "--constraint", "a==b==c", "--", "true"], "a==b==c"),
        (["submit", *SMALL, "--env", "=1", "--", "true"], "=1"),
        (["job", "999001"], "999001"),
        (["wait", "999001"], "999001"),
        (["logs", "999001"], "999001"),
        (["explain", "999001"], "999001"),
        (["cancel", "999001"], "999001"),
        (["job", "12999"], "12999"),
        (["image", "rm", "nosuch"], "nosuch"),
        (["image", "import", "x", "/nonexistent"], "/nonexistent"),
        (["image", "import", "x", "/etc/passwd"], "/etc/passwd"),
        (["image", "import", "BAD NAME", "/var/empty-or-not"], "/var/empty-or-not"),
        (["nodes", "--node-api", "http://127.0.0.1:9"], "127.0.0.1:9"),
        (["lab", "exec", "n9", "--", "true"], "n9"),
        (["lab", "up"], "already running"),
    ],
)
def test_user_error_prints_one_line_and_exits_with_code_2(fofoca: CommandLine, words: list[str], said: str) -> None:
    ran = fofoca(*words)
    assert ran.code == 2, ran
    assert ran.out == ""
    assert len(ran.err.splitlines()) == 1, ran.err
    assert ran.err.startswith("fofoca: ")
    assert said in ran.err


def test_invalid_token_is_rejected(fofoca: CommandLine) -> None:
    stranger = CommandLine(fofoca.lab, {"FOFOCA_TOKEN": "fof1.AAAA.BBBB"})
    ran = stranger("jobs")
    assert ran.code == 2
    assert "token" in ran.err


# --- Failures


def test_containers_keep_running_without_agent(fofoca: CommandLine, lab: dict[str, Any]) -> None:
    home = api_of(lab, "n1")
    job_ids = [start_counting(fofoca, home, cpu="1500m") for _ in range(2)]
    steady, node = find_remote_job(fofoca, "n1", job_ids)
    short = fofoca.submit("--node-api", home, *SMALL, "--constraint", f"node={node}", "--", "sh", "-c", EXIT_ON_SIGNAL)
    eventually("it runs", lambda: fofoca.task(short)["state"] == "running")
    eventually("it handles the signal", lambda: fofoca.ok("logs", short).out == "ready\n")
    # A shell's child has the same command line between fork and exec.
    (shell,) = eventually("its shell", lambda: len(pids := processes_of(fofoca, node, EXIT_ON_SIGNAL)) == 1 and pids)
    before = eventually("it counts", lambda: last_count(fofoca, steady))
    fofoca.ok("lab", "kill", node)
    os.kill(shell, signal.SIGUSR1)
    eventually("it exits without an agent", lambda: not processes_of(fofoca, node, EXIT_ON_SIGNAL))
    time.sleep(3)
    fofoca.ok("lab", "start", node)
    assert fofoca("wait", short, "--timeout", "60s").code == 1
    task = fofoca.task(short)
    assert (task["state"], task["exit_code"], task["attempt"], task["node"]) == ("failed", 7, 1, node)
    after = eventually("it counts on", lambda: (count := last_count(fofoca, steady)) > before + 12 and count)
    lines = fofoca.ok("logs", steady).out.splitlines()
    assert [int(line) for line in lines] == list(range(1, len(lines) + 1)), "not one line is lost or doubled"
    assert after <= len(lines)
    assert fofoca.task(steady)["attempt"] == 1
    fofoca.ok("cancel", *job_ids)


def test_tasks_of_failed_node_restart_elsewhere_once(fofoca: CommandLine, lab: dict[str, Any]) -> None:
    eventually("all are back", lambda: all(node["state"] == "alive" for node in fofoca.nodes().values()))
    home = api_of(lab, "n1")
    job_ids = [start_counting(fofoca, home, cpu="900m") for _ in range(3)]
    moved, node = find_remote_job(fofoca, "n1", job_ids)
    fofoca.ok("lab", "kill", node, "--host")
    task = eventually(
        "it runs elsewhere", lambda: (now := fofoca.task(moved))["state"] == "running" and now["node"] != node and now
    )
    assert task["attempt"] > 1
    eventually("it counts", lambda: last_count(fofoca, moved))
    fofoca.ok("lab", "start", node)
    eventually("the node is back", lambda: fofoca.nodes()[node]["state"] == "alive")
    eventually("it holds nothing", lambda: fofoca.nodes()[node]["containers"] == 0)
    assert fofoca.task(moved)["attempt"] == task["attempt"]
    assert fofoca.task(moved)["node"] == task["node"]
    fofoca.ok("cancel", *job_ids)


@pytest.mark.usefixtures("isolated_only")
def test_outdated_attempt_is_stopped_when_partition_heals(fofoca: CommandLine, lab: dict[str, Any]) -> None:
    eventually("all are back", lambda: all(node["state"] == "alive" for node in fofoca.nodes().values()))
    home = api_of(lab, "n1")
    job_ids = [start_counting(fofoca, home, cpu="900m") for _ in range(3)]
    moved, node = find_remote_job(fofoca, "n1", job_ids)
    old = eventually("its processes", lambda: processes_of(fofoca, node))
    fofoca.ok("lab", "cut", node)
    task = eventually(
        "it runs elsewhere", lambda: (now := fofoca.task(moved))["state"] == "running" and now["node"] != node and now
    )
    assert processes_of(fofoca, node) == old, "an unreachable node goes on with what it has"
    fofoca.ok("lab", "heal")
    eventually("the outdated attempts are stopped", lambda: not processes_of(fofoca, node))
    assert fofoca.task(moved)["attempt"] == task["attempt"]
    assert fofoca.task(moved)["state"] == "running"
    fofoca.ok("cancel", *job_ids)


def processes_of(fofoca: CommandLine, name: str, shell_script: str = COUNT) -> list[int]:
    """Return the host PIDs of the shells that run `shell_script` on a node.

    A shell's child has the same command line until it executes its program, so only the parents count.
    """
    script = (
        "import sys, psutil; from fofoca_cli.lab import cleanup, status;"
        "below = cleanup.descendants(status.node_of(status.running(), sys.argv[1]).keeper_pid);"
        "parents = {process.pid: process.info['ppid'] for process in psutil.process_iter(['ppid', 'cmdline'])"
        " if process.pid in below and sys.argv[2] in (process.info['cmdline'] or [])[2:3]};"
        "print(*sorted(pid for pid, parent in parents.items() if parent not in parents))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script, name, shell_script],
        capture_output=True,
        text=True,
        env=fofoca.full_environment(),
        check=True,
    )
    return [int(word) for word in done.stdout.split()]
