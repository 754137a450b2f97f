"""Run a sweep of 1,000 calls over an uploaded data set, and power off the client's first node halfway.

    python benchmarks/functions/sweep_with_failure.py [PYTHON]

Requires root, busybox and a running lab from `fofoca lab up --nodes 3 --ha`. PYTHON is an interpreter that has only the
client distribution. The client runs on n3, and gets only n1's URL and a regular user's token, which it stores with
`python -m fofoca login`. The calls run in an image that this script builds from its own Python. n1 fails while it runs
calls, so they must be retried. The client also submits jobs in a loop at that time, and checks that each submission
created exactly one job. The script starts n1 again at the end.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

CLIENT = """
import concurrent.futures, os, pathlib, tempfile, threading, time
import fofoca

os.chdir(tempfile.mkdtemp())
pathlib.Path("data.txt").write_text("\\n".join(str(n * n) for n in range(1000)))

def look_up(n):
    value = int(pathlib.Path("data.txt").read_text().split()[n])
    pathlib.Path(f"{n}.out").write_text(str(value))
    time.sleep(0.1)
    return n, value

def submit_in_loop():
    while not stop.is_set():
        submitted.append(client.submit(["true"], image="busybox", name=name, hold=True).id)

client, submitted, stop, name = fofoca.Client(), [], threading.Event(), f"once-{os.getpid()}"
assert client.whoami().role == "user"
options = {"image": "sweep-python", "cpu": 1, "memory": "128M", "upload": ["data.txt"], "artifacts": ["*.out"]}
with fofoca.Executor(client, **options) as pool:
    results, values, start = pool.map(look_up, range(1000), chunksize=40), [], time.monotonic()
    for value in results:
        values.append(value)
        if len(values) == 500:
            submitter = concurrent.futures.ThreadPoolExecutor().submit(submit_in_loop)
            while not any((task.node, task.state) == ("n1", "running") for task in results.job.tasks()):
                assert not results.job.status().is_finished
                time.sleep(0.1)
            print("halfway", results.job.status().counts, flush=True)
            threading.Timer(5, stop.set).start()
submitter.result()
assert values == [(n, n * n) for n in range(1000)]
files = [path for path in results.job.download("results") if path.suffix == ".out"]
assert sorted(int(path.read_text()) for path in files) == [n * n for n in range(1000)]
assert sorted(job.id for job in client.jobs(name=name)) == sorted(set(submitted)) == sorted(submitted)
retried = sum(task.attempt > 1 for task in results.job.tasks())
assert retried
print(f"1,000 results in {time.monotonic() - start:.0f} s, {retried} tasks retried, now using {client.urls[0]}")
print(f"{len(submitted)} submissions created {len(submitted)} jobs")
for job in submitted:
    client.job(job).cancel()
"""


def build_python_image(root: Path) -> None:
    """Copy busybox, this interpreter, its standard library and their shared libraries into a root file system."""
    python = Path(sys.executable).resolve()
    library = Path(sysconfig.get_path("stdlib"))
    unneeded = shutil.ignore_patterns("test", "*-packages", "config-*", "idlelib", "*.opt-?.pyc")
    shutil.copytree(library, f"{root}{library}", ignore=unneeded, ignore_dangling_symlinks=True)
    programs = [python, shutil.which("busybox")]
    linked = subprocess.run(["ldd", *programs, *library.glob("lib-dynload/*.so")], capture_output=True, check=False)
    for path in {*programs, *re.findall(r"(/\S+) \(0x", linked.stdout.decode())}:
        Path(f"{root}{path}").parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, f"{root}{path}")
    (root / "bin").mkdir(exist_ok=True)
    (root / "bin/sh").symlink_to(programs[1])
    (root / "bin/python3").symlink_to(python)
    root.chmod(0o755)


def main() -> int:
    fofoca = str(Path(sys.executable).with_name("fofoca"))
    python = sys.argv[1] if len(sys.argv) > 1 else sys.executable
    with tempfile.TemporaryDirectory() as root:
        build_python_image(Path(root))
        subprocess.run([fofoca, "image", "import", "sweep-python", root], check=True)
    token = subprocess.check_output([fofoca, "token", "create", "sweep"], text=True).strip()
    script = """set -e; unset FOFOCA_API FOFOCA_TOKEN FOFOCA_LAB_USERS; export FOFOCA_LAB=nolab
        export XDG_CONFIG_HOME="$(mktemp -d)"; trap 'rm -r "$XDG_CONFIG_HOME"' EXIT
        echo "$SWEEP_TOKEN" | "$0" -I -m fofoca login https://10.78.0.1:8642; "$0" -I -c "$1"
    """
    command = [fofoca, "lab", "exec", "n3", "--", "sh", "-c", script, python, CLIENT]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env={**os.environ, "SWEEP_TOKEN": token}
    ) as client:
        for line in client.stdout:
            print(line, end="", flush=True)
            if line.startswith("halfway"):
                subprocess.run([fofoca, "lab", "kill", "--host", "n1"], check=True)
    subprocess.run([fofoca, "lab", "start", "n1"], check=False)
    return client.returncode


if __name__ == "__main__":
    sys.exit(main())
