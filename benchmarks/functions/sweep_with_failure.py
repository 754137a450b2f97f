"""Run a sweep of 1,000 calls over an uploaded data set, and power off the client's first node halfway.

    python benchmarks/functions/sweep_with_failure.py [PYTHON]

Requires root and a running lab from `fofoca lab up --nodes 3 --protected`. PYTHON is an interpreter that has only the
client distribution. The client runs on n3, and gets only n1's URL and a token. It also submits jobs in a loop while n1
fails, and checks that each submission created exactly one job. The script starts n1 again at the end.
"""

import os
import subprocess
import sys
from pathlib import Path

CLIENT = """
import os, pathlib, tempfile, threading, time
import fofoca

os.chdir(tempfile.mkdtemp())
pathlib.Path("data.txt").write_text("\\n".join(str(n * n) for n in range(1000)))

def look_up(n):
    value = int(pathlib.Path("data.txt").read_text().split()[n])
    pathlib.Path(f"{n}.out").write_text(str(value))
    time.sleep(0.05)
    return n, value

def submit_in_loop():
    while not stop.is_set():
        submitted.append(client.submit(["true"], image="busybox", name=name, hold=True).id)

client, submitted, stop, name = fofoca.Client(), [], threading.Event(), f"once-{os.getpid()}"
options = {"cpu": 1, "memory": "128M", "upload": ["data.txt"], "artifacts": ["*.out"]}
with fofoca.Executor(client, **options) as pool:
    results, values, start = pool.map(look_up, range(1000), chunksize=50), [], time.monotonic()
    submitter = threading.Thread(target=submit_in_loop)
    for value in results:
        values.append(value)
        if len(values) == 450:
            submitter.start()
        if len(values) == 500:
            print("halfway", results.job.status().counts, flush=True)
            threading.Timer(5, stop.set).start()
submitter.join()
assert values == [(n, n * n) for n in range(1000)]
files = [path for path in results.job.download("results") if path.suffix == ".out"]
assert sorted(int(path.read_text()) for path in files) == [n * n for n in range(1000)]
assert sorted(job.id for job in client.jobs(name=name)) == sorted(set(submitted)) == sorted(submitted)
retried = sum(task.attempt > 1 for task in results.job.tasks())
print(f"1,000 results in {time.monotonic() - start:.0f} s, {retried} tasks retried, now using {client.urls[0]}")
print(f"{len(submitted)} submissions created {len(submitted)} jobs")
for job in submitted:
    client.job(job).cancel()
"""


def main() -> int:
    fofoca = str(Path(sys.executable).with_name("fofoca"))
    python = sys.argv[1] if len(sys.argv) > 1 else sys.executable
    token = subprocess.check_output([fofoca, "token", "create", "sweep", "--role", "admin"], text=True).strip()
    variables = 'FOFOCA_API=http://10.78.0.1:8642 FOFOCA_TOKEN="$SWEEP_TOKEN" FOFOCA_LAB=nolab'
    command = [fofoca, "lab", "exec", "n3", "--", "sh", "-c", f'{variables} exec "$0" -I -c "$1"', python, CLIENT]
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
