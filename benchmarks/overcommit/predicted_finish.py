"""Check the simulator's prediction of what overcommit costs against a lab.

    python benchmarks/overcommit/predicted_finish.py [--jobs 30] [--seconds 2]

A lab with one node that offers all cores of this machine runs CPU-bound jobs and then mostly idle ones, first at ratio
1 and then at ratio 2. `fofoca sim overcommit` predicts all four mean times from submission to finish, from the
histories at ratio 1 alone. The target is an error of at most 15%. Other programs must not use the CPU meanwhile.

Requires root, LXC and busybox-static.
"""

import argparse
import csv
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import fmean

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from lab import Client, command, job, lab

ERROR_MAX = 0.15
CPU_SHARE_MIN = 0.9
RATIOS = (1, 2)
CALIBRATION_LOOPS = 200_000


def spin(loops: float) -> str:
    """Return a shell command that does a fixed amount of work, however long that takes."""
    return f"i=0; while [ $i -lt {round(loops)} ]; do i=$((i+1)); done"


def loops_per_second() -> float:
    began_s = time.monotonic()
    subprocess.run(["busybox", "sh", "-c", spin(CALIBRATION_LOOPS)], check=True)
    return CALIBRATION_LOOPS / (time.monotonic() - began_s)


def run_jobs(client: Client, script: str, count: int, history: Path) -> float:
    """Run the jobs, write their rows of the history, and return their mean time from submission to finish."""
    ids = [client.submit(job(["sh", "-c", script], image="busybox", time_limit_s=600)) for _ in range(count)]
    states = {client.wait(job_id) for job_id in ids}
    if states != {"succeeded"}:
        sys.exit(f"The jobs did not all succeed: {states}")
    export = subprocess.run([command(), "job", "history"], check=True, capture_output=True, text=True).stdout
    rows = [row for row in csv.DictReader(export.splitlines()) if int(row["job"]) in ids]
    with history.open("w") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    return fmean(float(row["end_unix_s"]) - float(row["submit_unix_s"]) for row in rows)


def cpu_share(history: Path) -> float:
    """Return the mean fraction of a core that the jobs of a history used."""
    with history.open() as file:
        return fmean(float(row["cpu_used_s"]) / float(row["run_s"]) for row in csv.DictReader(file))


def predict(history: Path, cluster: Path) -> list[float]:
    """Return the predicted mean time from submission to finish at each ratio."""
    arguments = ["sim", "overcommit", str(history), str(cluster), "--overcommit", "1,2", "--json"]
    answer = json.loads(subprocess.run([command(), *arguments], check=True, stdout=subprocess.PIPE).stdout)
    return [trial["mean_turnaround_s"] for trial in answer["ratios"]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=30)
    parser.add_argument("--seconds", type=float, default=2.0, help="the run time of a job on an idle node")
    options = parser.parse_args()
    cores = len(os.sched_getaffinity(0))
    loops = loops_per_second() * options.seconds
    scripts = {"CPU-bound": spin(loops), "mostly idle": f"{spin(loops / 20)}; sleep {options.seconds:g}"}
    measured_s: dict[tuple[str, int], float] = {}
    errors = []
    with tempfile.TemporaryDirectory() as directory:
        cluster = Path(directory, "cluster.toml")
        cluster.write_text(f'[[node]]\nname = "n"\ncpu = {cores}\nmemory = "8G"\n')
        for ratio in RATIOS:
            with lab(1, cores, "lxc", "--overcommit", str(ratio)) as client:
                client.wait(client.submit(job(["true"], image="busybox")))  # The first job prepares the image.
                for kind, script in scripts.items():
                    history = Path(directory, f"{kind} {ratio}.csv")
                    measured_s[kind, ratio] = run_jobs(client, script, options.jobs, history)
        print(f"{options.jobs} jobs of one core on {cores} cores, mean time from submission to finish")
        share = cpu_share(Path(directory, "CPU-bound 1.csv"))
        if share < CPU_SHARE_MIN:
            print(f"The CPU-bound jobs got only {share:.0%} of a core at ratio 1. Repeat this on an idle machine.")
        for kind in scripts:
            for ratio, predicted_s in zip(RATIOS, predict(Path(directory, f"{kind} 1.csv"), cluster), strict=True):
                lab_s = measured_s[kind, ratio]
                errors.append(predicted_s / lab_s - 1)
                print(f"{kind:12} ratio {ratio}: lab {lab_s:5.1f} s, predicted {predicted_s:5.1f} s, {errors[-1]:+.1%}")
    is_met = max(map(abs, errors)) <= ERROR_MAX
    print(f"Target, every error within {ERROR_MAX:.0%}: {'met' if is_met else 'MISSED'}")
    sys.exit(0 if is_met else 1)


if __name__ == "__main__":
    main()
