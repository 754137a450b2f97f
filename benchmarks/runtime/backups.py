"""Measure the backup and the restore of a large volume, beside plain restic on the same files.

    python benchmarks/runtime/backups.py [--mib 5120] [--files 200000] [--directories 20000] [--changed 100] [--nodes 2]

Plain restic runs with its defaults and a local repository. Fofoca stores the repository on another node of a lab, and
with three nodes it also makes a second copy. A service mounts the volume. The pause is that of a second backup after
some files have changed, and is compared with the time that `find` needs to stat the tree. Each step runs once.

Requires root, LXC, busybox, restic, and free space of five times the volume's size.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from lab import command, lab

RATIO_MAX = 1.5
TASK = ("--image", "busybox", "--cpu", "50m", "--memory", "32M", "--volume", "data:/d", "--constraint", "node=n1")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=5120)
    parser.add_argument("--files", type=int, default=200_000)
    parser.add_argument("--directories", type=int, default=20_000)
    parser.add_argument("--changed", type=int, default=100)
    parser.add_argument("--nodes", type=int, default=2)
    options = parser.parse_args()
    print(subprocess.check_output(["restic", "version"], text=True).strip())
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, {vars(options)}")
    with lab(options.nodes, 2, "lxc"):
        timed(command(), "settings", "set", "volumes/all", "size_max=1T")
        timed(command(), "service", "deploy", "holder", *TASK, "--", "sleep", "1000000")
        compare(options)


def compare(options: argparse.Namespace) -> None:
    (volume,) = Path(f"/var/lib/fofoca-lab-{os.environ['FOFOCA_LAB']}/n1").glob("volumes/*/data")
    file_bytes = (options.mib << 20) // options.files
    paths = [volume / str(number % options.directories) / str(number) for number in range(options.files)]
    fill(paths, file_bytes)
    plain_backup_s, plain_restore_s = measure_restic(volume)

    timed(command(), "volume", "backup", "set", "data", "--every", "never")
    backup_s = timed(command(), "volume", "backup", "create", "data")
    report("backup", backup_s, "restic", plain_backup_s, RATIO_MAX * plain_backup_s)
    timed(command(), "volume", "backup", "verify", "data")  # Otherwise it would run during the next measurement.
    restore_s = timed(command(), "volume", "restore", "data", "--as", "restored")
    report("restore", restore_s, "restic", plain_restore_s, RATIO_MAX * plain_restore_s)
    timed("diff", "--recursive", volume, volume.with_name("restored"))

    fill(random.Random(0).sample(paths, min(options.changed, len(paths))), file_bytes)
    find_s = timed("find", volume, "-printf", "%C@")
    backup = json.loads(subprocess.check_output([command(), "volume", "backup", "create", "data", "--json"]))
    report("pause", backup["pause_s"], "find", find_s, 2 * find_s + 1)


def fill(paths: list[Path], size_bytes: int) -> None:
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(os.urandom(size_bytes))
    timed("sync", "--file-system", paths[0])


def measure_restic(volume: Path) -> tuple[float, float]:
    """Return the seconds for the first backup into a new repository, and for its restore."""
    with tempfile.TemporaryDirectory(prefix="fofoca-bench.", dir="/var/lib") as directory:
        restic = (
            "env",
            "RESTIC_PASSWORD=bench",
            "restic",
            f"--repo={directory}/repo",
            f"--cache-dir={directory}/cache",
        )
        backup_s = timed(*restic, "init") + timed(*restic, "backup", volume)
        return backup_s, timed(*restic, "restore", "latest", "--target", f"{directory}/restored")


def timed(*arguments: str | Path) -> float:
    start_s = time.perf_counter()
    subprocess.run(arguments, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - start_s


def report(step: str, ours_s: float, rival: str, rival_s: float, target_s: float) -> None:
    verdict = "met" if ours_s <= target_s else "MISSED"
    print(f"{step:8} Fofoca {ours_s:7.2f} s   {rival:6} {rival_s:7.2f} s   target {target_s:7.2f} s   {verdict}")


if __name__ == "__main__":
    main()
