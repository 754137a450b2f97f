"""Measure the backup and the restore of a large volume, beside plain restic on the same files.

    python benchmarks/runtime/backups.py [--mib 5120] [--files 200000] [--directories 20000] [--changed 100] [--nodes 2]

Plain restic runs with its defaults and a local repository. Fofoca stores the repository on another node of a lab, and
with three nodes it also makes a second copy. A service mounts the volume. During a second backup, the service
rewrites some files every second. That backup's pause is compared with the time that `find` needs to stat the tree.
No backup expires, so it includes no prune. Each step runs once. CPU times include the agents and their children. Files
are deleted only at the end, because a deletion slows the next step on some file systems.

Requires root, LXC, busybox, restic, and free space of five times the volume's size.
"""

import argparse
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from lab import agents_cpu_s, command, lab

RATIO_MAX = 1.5
TASK = ("--image", "busybox", "--cpu", "50m", "--memory", "32M", "--volume", "data:/d", "--constraint", "node=n1")
WRITER = "cd /d; while sleep 1; do [ -e changing ] && for name in $(cat changing); do echo $RANDOM 1<>$name; done; done"


class Cost(NamedTuple):
    """The duration of a step, its total CPU time, and the part of that time in the agents themselves."""

    wall_s: float
    cpu_s: float
    agents_s: float

    def __str__(self) -> str:
        return f"{self.wall_s:7.2f} s (CPU {self.cpu_s:6.1f} s, agents {self.agents_s:5.1f} s)"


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
    with tempfile.TemporaryDirectory(prefix="fofoca-bench.", dir="/var/lib") as plain, lab(options.nodes, 2, "lxc"):
        timed(command(), "settings", "set", "volumes/all", "size_max=1T")
        timed(command(), "service", "deploy", "holder", *TASK, "--", "sh", "-c", WRITER)
        (volume,) = Path(f"/var/lib/fofoca-lab-{os.environ['FOFOCA_LAB']}/n1").glob("volumes/*/data")
        try:
            compare(options, volume, Path(plain))
        finally:
            (volume / "changing").unlink(missing_ok=True)
            delete_contents(volume, volume.with_name("restored"), Path(f"{plain}/restored{volume}"))


def compare(options: argparse.Namespace, volume: Path, plain: Path) -> None:
    names = fill(volume, options)
    restic = ("env", "RESTIC_PASSWORD=bench", "restic", f"--repo={plain}/repo", f"--cache-dir={plain}/cache")
    backups = (command(), "volume", "backup")
    timed(*backups, "set", "data", "--every", "never")
    rival = timed("sh", "-c", '"$@" init && "$@" backup "$0"', volume, *restic)
    report("backup", timed(*backups, "create", "data"), rival)
    # The first verification starts by itself, and would run during the next measurement.
    while not (policy := read_json(*backups, "ls")[0])["verified_unix_s"]:
        assert policy["state"] != "failing", policy
        time.sleep(3)

    rival = timed(*restic, "restore", "latest", "--target", plain / "restored")
    print(f"sync after restic's restore, which Fofoca's time includes: {timed('sync', '-f', plain).wall_s:.2f} s")
    report("restore", timed(command(), "volume", "restore", "data", "--as", "restored"), rival)
    timed(*backups, "set", "restored", "--every", "never")  # Its automatic backup would run during the next step.
    timed("diff", "--recursive", volume, volume.with_name("restored"))

    (volume / "changing").write_text("\n".join(random.Random(0).sample(names, min(options.changed, len(names)))))
    rival = timed(*restic, "backup", volume)
    print(f"second   Fofoca {timed(*backups, 'create', 'data')}   restic {rival}")
    find_s = timed("find", volume, "-printf", "%C@").wall_s
    pause_s = read_json(*backups, "ls", "data")[-1]["pause_s"]
    print(f"pause    Fofoca {pause_s:7.2f} s   find {find_s:.2f} s   {verdict(pause_s, 2 * find_s + 1)}")


def fill(volume: Path, options: argparse.Namespace) -> list[str]:
    """Write files that can be neither compressed nor deduplicated, and return their relative paths."""
    zeros = bytes((options.mib << 20) // options.files)
    noise = Cipher(algorithms.AES(bytes(16)), modes.CTR(bytes(16))).encryptor()  # This is faster than os.urandom.
    owner = volume.stat()
    names = []
    for directory in range(options.directories):
        os.mkdir(f"{volume}/{directory}")
        for number in range(directory, options.files, options.directories):
            names.append(f"{directory}/{number}")
            with open(f"{volume}/{names[-1]}", "wb", buffering=0) as file:
                file.write(noise.update(zeros))
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
    timed("sync", "--file-system", volume)
    return names


def delete_contents(*directories: Path) -> None:
    """Delete in parallel, because a file system that discards freed blocks can wait for the disk after each file."""
    paths = b"\0".join(bytes(path) for directory in directories for path in directory.glob("*"))
    subprocess.run(["xargs", "-0", "--max-procs=16", "--max-args=100", "rm", "-rf"], input=paths, check=True)


def read_json(*arguments: str) -> Any:
    return json.loads(subprocess.check_output([*arguments, "--json"]))


def cost_so_far() -> Cost:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = children.ru_utime + children.ru_stime + agents_cpu_s(with_children=True)
    return Cost(time.perf_counter(), cpu_s, agents_cpu_s())


def timed(*arguments: str | Path) -> Cost:
    start = cost_so_far()
    subprocess.run(arguments, check=True, stdout=subprocess.DEVNULL)
    return Cost(*(after - before for before, after in zip(start, cost_so_far(), strict=True)))


def report(step: str, ours: Cost, rival: Cost) -> None:
    print(f"{step:8} Fofoca {ours}   restic {rival}   {verdict(ours.wall_s, RATIO_MAX * rival.wall_s)}", flush=True)


def verdict(ours_s: float, target_s: float) -> str:
    return f"target {target_s:.2f} s {'met' if ours_s <= target_s else 'MISSED'}"


if __name__ == "__main__":
    main()
