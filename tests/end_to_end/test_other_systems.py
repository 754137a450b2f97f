"""A user with a token gets the same results on macOS and Windows as on Linux."""

import json
import re
import shlex
import shutil
import socket
import subprocess
from functools import partial

import pytest

from fofoca.functions.payload import PYTHON_VERSION
from tests.downloads import PYTHON_IMAGE
from tests.end_to_end.command_line import eventually, stop
from tests.end_to_end.test_python_client import publish_wheel
from tests.other_systems.laptop import ROOT, laptop

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]
SMALL = ("--cpu", "0.1", "--memory", "128M")
BUSYBOX = ("--image", "busybox", *SMALL)
ONLY_WINDOWS = pytest.mark.parametrize("other", ["windows"], indirect=True)


@pytest.fixture(scope="module")
def login(fofoca):
    fofoca.ok("lab", "up", "--nodes", 2)
    url = re.search(r"http://127[\d.:]+", fofoca.ok("lab", "show").out)[0]
    return url, fofoca.ok("token", "create", "ana").out.encode()


@pytest.fixture(scope="module")
def python_image(fofoca, login):
    if not PYTHON_IMAGE.path.exists():
        pytest.skip(PYTHON_IMAGE.skip_reason)
    fofoca.ok("image", "import", f"python:{PYTHON_VERSION}", PYTHON_IMAGE.path, timeout_s=300)


def logged_in(system, login, tmp_path_factory):
    home = tmp_path_factory.mktemp(system)
    with laptop(system, home) as machine:
        assert b"as ana" in machine.ok(home, "login", login[0], "--name", "work", stdin=login[1])
        (stored,) = home.rglob("clusters.json")
        assert system != "windows" or "/drive_c/users/" in str(stored)
        machine.variables["FOFOCA_CONTEXT"] = "work"  # A Linux client would prefer a running lab.
        yield machine


@pytest.fixture(scope="module")
def linux(login, tmp_path_factory):
    yield from logged_in("linux", login, tmp_path_factory)


@pytest.fixture(scope="module", params=["macos", "windows"])
def other(request, login, tmp_path_factory):
    yield from logged_in(request.param, login, tmp_path_factory)


def files(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def write(directory, contents):
    for name, content in contents.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def test_commands_manage_a_job(other, tmp_path):
    binary = bytes(range(256)) * 1000
    write(tmp_path, {"in/data.bin": binary, "in/go.sh": b"#!/bin/sh\ncp in/data.bin out.bin\n"})
    other.ok(tmp_path, "run", *BUSYBOX, "--sync", other.path("in/go.sh"))
    assert (tmp_path / "out.bin").read_bytes() == binary
    assert other(tmp_path, "run", *BUSYBOX, "--", "sh", "-c", "exit 3").returncode == 3

    job = other.ok(tmp_path, "submit", *BUSYBOX, "--", "sh", "-c", "echo é; exec nc -ll -p 80 -e cat").decode()
    assert re.fullmatch(r"\d+\n", job)
    job = job.strip()
    eventually("the job's output", lambda: other(tmp_path, "logs", job).stdout == "é\n".encode())
    assert other.ok(tmp_path, "exec", "-i", job, "--", "cat", stdin=binary) == binary
    other.ok(tmp_path, "cp", other.path(tmp_path / "in"), f"{job}:/tmp/")
    other.ok(tmp_path, "cp", f"{job}:/tmp/in", other.path(tmp_path / "back").replace("\\", "/"))
    assert files(tmp_path / "back") == files(tmp_path / "in")

    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = other.command("port-forward", job, ":80")
    forwarder = subprocess.Popen(command, env=other.variables, start_new_session=True, **pipes)
    try:
        port = int(re.search(rb"127.0.0.1:(\d+)", forwarder.stdout.readline())[1])
        with socket.create_connection(("127.0.0.1", port), timeout=60) as connection:
            connection.sendall(b"a\r\nb\n\x1a")
            assert connection.makefile("rb").read(6) == b"a\r\nb\n\x1a"
    finally:
        stop(forwarder)
    other.ok(tmp_path, "job", "cancel", job)
    assert json.loads(other.ok(tmp_path, "job", "show", job, "--json"))["state"] == "cancelled"


def test_commands_that_only_call_the_api_work(other, tmp_path):
    nouns = "job schedule service compose container operation ingress site image registry volume secret file node user"
    for noun in nouns.split():
        assert other(tmp_path, noun, "ls").returncode in (0, 2)
    for words in ("whoami", "cluster show", "settings show", "top --once", "events", "job history", "job queue"):
        other.ok(tmp_path, *words.split())
    other.ok(tmp_path, "schedule", "create", "nightly", "--every", "0 3 * * *", *BUSYBOX, "--", "true")
    other.ok(tmp_path, "schedule", "rm", "nightly")


@pytest.mark.usefixtures("python_image")
def test_quick_start_gives_the_results_of_linux(linux, other, tmp_path):
    results = []
    for machine in (linux, other):
        directory = shutil.copytree(ROOT / "examples/parameter-sweep", tmp_path / machine.system)
        options = ("--image", f"python:{PYTHON_VERSION}", *SMALL, "--sync")
        program = ("python3", machine.path("./analyze.py"), machine.path(directory / "data.csv"))
        program = program if machine.system == "windows" else ("python3", "analyze.py", "data.csv")
        output = machine.ok(directory, "run", *options, "--", *program)
        sweep = ("--wait", "--each-row", "parameters.csv", "--", *program, "--days", "{days}", "--step", "{step}")
        machine.ok(directory, "submit", *options, *sweep)
        results.append((output, files(directory)))
    assert results[0] == results[1]
    assert results[1][0] == b"error 36.9 with days=1 step=1\n"
    assert results[1][1]["results/4-7.txt"] == b"error 10.8 with days=4 step=7\n"


@pytest.mark.usefixtures("python_image")
def test_executor_calls_functions_with_packages_own_modules_and_paths(other, tmp_path):
    publish_wheel(tmp_path, "demo", "7", "")
    write(tmp_path, {"helper.py": b"def double(n):\r\n    return 2 * n\r\n", "data/in.txt": b"21"})
    program = """
from os import getcwd
from os.path import join
from pathlib import Path
import fofoca, helper

def work(source):
    import demo
    Path(join(getcwd(), "data", "out.txt")).write_text(str(helper.double(int(source.read_text()))))
    return demo.__version__, Path("data/out.txt")

wheel = str(next(Path().glob("demo/*.whl")))
with fofoca.Executor(cpu=0.25, pip=[wheel], sync=True, env={"SSL_CERT_FILE": "/usr/local/ssl/cacert.pem"}) as pool:
    version, result = pool.submit(work, Path("data", "in.txt")).result()
print(version, result.read_text())
for keep_warm in (None, "1m"):
    with fofoca.Executor(cpu=0.25, keep_warm=keep_warm) as pool:
        print(sum(pool.map(lambda n: n * n, range(10_000))), len(pool.submit(bytes, 3 << 20).result()))
"""
    assert other.python(tmp_path, program) == ["7 42", *["333283335000 3145728"] * 2]


def test_project_and_service_are_deployed_with_local_files(other, tmp_path):
    project = f"""
name: shop
services:
  web:
    image: busybox
    init: true
    command: [sleep, "600"]
    volumes:
      - '{other.path("./site/pages")}:/pages:ro'
      - '{other.path(tmp_path / "motd")}:/etc/motd:ro'
"""
    write(tmp_path, {"compose.yaml": project.replace("\n", "\r\n").encode(), "site/pages/a": b"a\r\n", "motd": b"b"})
    other.ok(tmp_path, "compose", "up")
    assert other.ok(tmp_path, "exec", "shop-web", "--", "cat", "/pages/a", "/etc/motd") == b"a\r\nb"
    other.ok(tmp_path, "compose", "down")
    assert b"healthy" in other.ok(tmp_path, "service", "deploy", "idle", *BUSYBOX, "--init", "--", "sleep", "600")
    other.ok(tmp_path, "service", "rm", "idle")


def test_capacity_plan_of_the_readme_equals_that_of_linux(linux, other, tmp_path):
    lines = re.findall(r"(?m)^\$ fofoca (sim .*)", (ROOT / "README.md").read_text().replace("\\\n", ""))
    results = []
    for machine in (linux, other):
        directory = tmp_path / machine.system
        shutil.copytree(ROOT / "examples/capacity-plan", directory / "examples/capacity-plan")
        outputs = [machine.ok(directory, *shlex.split(line)) for line in lines]
        results.append((outputs, files(directory)))
    assert b"Buy 11 new nodes" in results[1][0][1]
    assert results[0] == results[1]


@pytest.mark.parametrize(
    "command",
    [
        "run jobs.swf --policy easy --policy sjbf --report run.html --csv run.csv --schedule out.swf",
        "size jobs.swf --target mean_wait<1h --node-type a:cpu=8,memory=32G,price=1 --resamples 2",
        "compare jobs.swf cluster.toml --set scheduler policy=mine:score --set user/1 cpu_max=8 --report change.html",
        "sweep jobs.swf --policy easy,sjbf --processors 64,70 --out sweep.jsonl",
        "rush --sites 10 --busy 3 --idle 2M --peak 40M --host-memory 1G",
    ],
    ids=lambda command: command.split()[0],
)
def test_planning_command_gives_the_results_of_linux(linux, other, tmp_path, command):
    results = []
    for machine in (linux, other):
        directory = shutil.copytree(ROOT / "examples/capacity-plan", tmp_path / machine.system)
        write(directory, {"mine.py": b"def score(request, node):\n    return -node.free.cpu_milli\n"})
        machine.ok(directory, "sim", "model", "lublin", "--jobs", 200, "--processors", 64, "-o", "jobs.swf")
        output = machine.ok(directory, "sim", *command.split())
        reports = {name: text for name, text in files(directory).items() if not name.endswith(".jsonl")}
        results.append((output, reports))
    assert results[0] == results[1]


@ONLY_WINDOWS
def test_scripts_run_without_an_executable_bit_and_are_refused_with_crlf(other, tmp_path):
    script = b"#!/bin/sh\necho $0 $1 >out.txt\n"
    write(tmp_path, {"bin/go": script, "dos.sh": script.replace(b"\n", b"\r\n")})
    other.ok(tmp_path, "run", *BUSYBOX, "--sync", "--", r".\bin\go", r"\d+")
    assert (tmp_path / "out.txt").read_bytes() == b"./bin/go \\d+\n"
    for command in (["dos.sh"], ["--", "sh", "dos.sh"], ["--", r".\dos.sh"]):
        refused = other(tmp_path, "run", *BUSYBOX, "--sync", *command)
        assert refused.returncode == 2
        assert re.search(b"DOS line breaks|Windows line endings", refused.stderr)


@ONLY_WINDOWS
@pytest.mark.parametrize("way", ["sync", "artifact", "cp"])
def test_every_result_is_kept_inside_the_directory(other, tmp_path, way):
    names = ["a", "A", "MINE", "b:c", "b?c", "nul.txt", "dot.", "dot", r"..\..\up", r"Z:\up", "d/x", "D/x"]
    directory = tmp_path / "work"
    write(directory, {"out/mine": b"mine"})
    writes = (f"printf %s {shlex.quote(name)} >{shlex.quote(name)}" for name in names)
    script = f"mkdir -p out/d out/D; cd out; {'; '.join(writes)}; ln -s target link"
    if way == "sync":
        ran = other(directory, "run", *BUSYBOX, "--sync", "--", "sh", "-c", script)
    elif way == "artifact":
        job = other.ok(directory, "submit", "--wait", *BUSYBOX, "--artifact", r"out\*", "--", "sh", "-c", script)
        ran = other(directory, "job", "download", int(job), ".")
    else:
        job = int(other.ok(directory, "submit", *BUSYBOX, "--", "sh", "-c", f"cd /tmp; {script}; echo ok; sleep 600"))
        eventually("the job's output", lambda: other(directory, "logs", job).stdout)
        ran = other(directory, "cp", f"{job}:/tmp/out", ".")
        other.ok(directory, "job", "cancel", job)
    assert ran.returncode == 0, ran.stderr
    assert b"cannot store these paths" in ran.stderr
    found = files(tmp_path)
    assert all(name.startswith("work/out/") for name in found)
    assert sorted(content.decode() for content in found.values()) == sorted([*names, "mine", "target"])
    assert found["work/out/mine"] == b"mine"


@ONLY_WINDOWS
def test_later_jobs_see_renamed_results_as_on_linux(linux, other, tmp_path):
    append = """mkdir -p d D; for f in a:b R r d/x D/x; do echo "$f $1" >>$f; done; ln -sf r$1 last
        [ -x plain ] || { echo 'echo new' >>plain; chmod +x plain; }"""
    look = "grep -rs . * | sort; readlink last; ./plain"
    outputs = []
    for machine in (linux, other):
        directory = tmp_path / machine.system
        directory.mkdir()
        ok = partial(machine.ok, directory)
        for number in (1, 2):
            ok("run", *BUSYBOX, "--sync", "--", "sh", "-c", append, "sh", number)
        first = int(ok("submit", *BUSYBOX, "--sync", "--", "sh", "-c", append, "sh", 3))
        after = ("--dependency", f"afterok:{first}")
        second = int(ok("submit", *BUSYBOX, "--sync", *after, "--", "sh", "-c", append, "sh", 4))
        ok("job", "wait", second)
        ok("job", "download", first)
        ok("job", "download", second)
        ok("job", "rerun", second, "--wait")
        outputs.append(ok("run", *BUSYBOX, "--sync", "--", "sh", "-c", look))
        assert not list(directory.glob("fofoca-*"))
    assert outputs[0] == outputs[1]
    assert b"a:b:a:b 1\n" in outputs[1]


@ONLY_WINDOWS
def test_ignore_files_follow_the_conventions_of_windows(other, tmp_path):
    rules = {".gitignore": b"Big/\r\n", ".fofocaignore": b"big/\r\nSECRET.env\r\ndata\\raw\\\r\n"}
    write(tmp_path, rules | dict.fromkeys(("big/x", "secret.env", "data/raw/x", "data/x"), b""))
    assert other.ok(tmp_path, "run", *BUSYBOX, "--sync", "--", "sh", "-c", "find * -type f") == b"data/x\n"


@ONLY_WINDOWS
def test_result_is_set_aside_while_a_program_has_the_file_open(other, tmp_path):
    program = """
import contextlib, fofoca
with open("table.csv"):
    job = fofoca.Client().submit("echo new | tee table.csv z.csv", image="busybox", cpu=0.1, sync=True)
    job.wait()
    with contextlib.suppress(fofoca.IncompleteResults):
        job.download(".")
"""
    write(tmp_path, {"table.csv": b"old\n"})
    other.python(tmp_path, program)
    assert [path.read_bytes() for path in tmp_path.glob("fofoca-*/table.csv")] == [b"new\n"]
    assert [(tmp_path / name).read_bytes() for name in ("table.csv", "z.csv")] == [b"old\n", b"new\n"]
