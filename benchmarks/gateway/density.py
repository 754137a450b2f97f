"""How many customers' websites one host serves: sites behind the door beside PHP-FPM's pools, in one run.

    python benchmarks/gateway/density.py [--trace FILE] [--sites 1000] [--memory 4G] [--awake 50] [--for 60] [--json]

Each customer has a PHP site with a limit of 256 MiB. First each is visited once, which fills the node. Then visitors
come as FILE has it: a table with a row for each customer and, after three columns of names, its calls in each minute,
as in Azure Functions Trace 2019. Its whole time passes in `--for` seconds, and so many of the minutes with a call
become visits as keep about `--awake` sites awake. Without a file some sites are far more popular than others (Zipf).

The same visits go to a lab of one node, and to a PHP-FPM with a pool for each customer (`ondemand`) behind nginx. Tells
how long first bytes take from a site that was awake, frozen, stopped, or never asked for; who was refused; and what all
of it takes of memory at the end: the processes' own, and the kernel's with what lies in zram.

Needs root, LXC, and php-fpm, nginx-light and mmdebstrap from Debian. Leaves nothing behind.
"""

from __future__ import annotations

import argparse
import csv
import http.client
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from node.lab import cleanup, layout

FOFOCA = str(Path(sys.executable).with_name("fofoca"))
os.environ.setdefault("FOFOCA_LAB", "density")
IDLE_S = 6.0
PAGE = (
    '<?php $x = str_repeat("x", 1 << 20); '
    'echo getenv("FOFOCA_JOB_ID") ? getenv("FOFOCA_JOB_ID") . "." . getenv("FOFOCA_ATTEMPT") : getmypid();'
)
SERVER = 'echo "$PAGE" >/tmp/index.php; exec php -S 0.0.0.0:8080 -t /tmp'
APPLICATION = f"""
[app.php]
image = "php"
port = 8080
command = ["/bin/sh", "-c", '{SERVER}']
env = {{ PAGE = '{PAGE}' }}
memory = "256M"
idle = "{IDLE_S:g}s"
frozen = "1h"
"""
NETWORK = "10.64.0.0/21"
"""A lab's own has 253 addresses."""
FIRST_AT_ONCE, VISITORS_MAX = 3, 500
PERCENTILES = (50, 95, 99, 100)
KERNELS = ("Slab", "KernelStack", "PageTables", "Percpu")
Visits = list[tuple[float, int]]


class Answer(NamedTuple):
    """`life` tells one process from the next; `cold`: the door says that it woke the site."""

    status: int
    life: str
    cold: bool
    first_byte_ms: float


class Seen(NamedTuple):
    """What visitors met, with the milliseconds to the first byte of each; and memory at the end. `up`: sites that have
    a process then."""

    times_ms: dict[str, list[float]]
    processes_mib: int
    kernel_mib: int
    up: int


def recorded(path: Path, sites: int, rng: random.Random) -> Visits:
    """Return a visit for each minute in which a customer was called, at its share of the whole time."""
    with path.open(newline="") as file:
        rows = [row[3:] for row in csv.reader(file)][1 : sites + 1]
    if len(rows) < sites:
        raise SystemExit(f"--trace {path} has {len(rows)} customers, but --sites requires {sites}.")
    minutes = ((site, minute) for site, row in enumerate(rows) for minute, calls in enumerate(row) if float(calls))
    return [((minute + rng.random()) / len(rows[site]), site) for site, minute in minutes]


def zipf(sites: int, rng: random.Random) -> Visits:
    chosen = rng.choices(range(sites), [1 / (rank + 1) for rank in range(sites)], k=100_000)
    return [(rng.random(), site) for site in chosen]


def thinned(offered: Visits, awake: int, for_s: float, rng: random.Random) -> Visits:
    """Return when which site is visited: so often that on the mean as many distinct ones are asked for in IDLE_S."""
    windows: set[tuple[int, int]] = set()
    plan: Visits = []
    for share, site in rng.sample(offered, len(offered)):
        if len(windows) >= awake * for_s / IDLE_S:
            break
        plan.append((share * for_s, site))
        windows.add((int(share * for_s / IDLE_S), site))
    return sorted(plan)


def visit(sites: int, plan: Visits, ask: Callable[[int], Answer]) -> dict[str, list[float]]:
    """Visit each site once; then, when these sleep, at the given moments, whatever earlier visits take."""
    seen: dict[str, list[float]] = defaultdict(list)
    lives: dict[int, str] = {}

    def one(site: int) -> None:
        before, answer = lives.get(site), ask(site)
        if answer.status == 200:
            lives[site], same = answer.life, "frozen" if answer.cold else "awake"
            kind = "never asked for" if before is None else same if before == answer.life else "stopped"
        else:
            kind = f"refused: {answer.status}"
        seen[kind].append(answer.first_byte_ms)

    with ThreadPoolExecutor(FIRST_AT_ONCE) as visitors:
        list(visitors.map(one, random.Random(2).sample(range(sites), sites)))
    time.sleep(IDLE_S)
    with ThreadPoolExecutor(VISITORS_MAX) as visitors:
        began, made = time.monotonic(), []
        for due_s, site in plan:
            time.sleep(max(0.0, began + due_s - time.monotonic()))
            made.append(visitors.submit(one, site))
        for each in made:
            each.result()
    return seen


def get(where: str, path: str, headers: dict[str, str]) -> Answer:
    connection = http.client.HTTPConnection(where, timeout=60)
    asked = time.monotonic()
    try:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        took_ms = (time.monotonic() - asked) * 1000
        return Answer(answer.status, answer.read().decode(), "X-Fofoca-Cold-Start" in answer.headers, took_ms)
    except (OSError, http.client.HTTPException):
        return Answer(0, "", cold=False, first_byte_ms=(time.monotonic() - asked) * 1000)
    finally:
        connection.close()


def through_the_door(site: int) -> Answer:
    """Ask as a front end."""
    user, door = f"u{site}", os.environ["FOFOCA_DOOR"].split("//")[1]
    named = {"Host": f"{user}.example", "X-User": user, "X-Backend": f"b:u:{user}:1", "X-Application": "php"}
    return get(door, "/", named)


def memory_mib(roots: list[int]) -> int:
    """Return what these processes and all that they started hold, shared parts in shares."""
    size = 0
    for pid in cleanup.descendants_of(set(roots)):
        with suppress(psutil.Error):
            size += psutil.Process(pid).memory_full_info().pss
    return size >> 20


def kernel_mib() -> int:
    lines = Path("/proc/meminfo").read_text().splitlines()
    zram = sum(int(each.read_text().split()[2]) for each in Path("/sys/block").glob("zram*/mm_stat"))
    return (sum(int(line.split()[1]) for line in lines if line.split(":")[0] in KERNELS) >> 10) + (zram >> 20)


def settled_kernel_mib() -> int:
    """Return it once it has stopped falling: the kernel takes containers apart in its own time."""
    before = kernel_mib()
    while True:
        time.sleep(2)
        before, last = kernel_mib(), before
        if before > last - 2:
            return before


def fofoca(*words: str, given: str = "") -> str:
    return subprocess.run([FOFOCA, *words], check=True, input=given, stdout=subprocess.PIPE, text=True).stdout


@contextmanager
def a_lab(memory: str) -> Iterator[None]:
    """A node of one's own, with addresses for all that it can hold, and PHP as an image."""
    with tempfile.TemporaryDirectory() as folder:
        catalogue, root = (
            Path(folder) / "applications.toml",
            Path(os.environ.get("DENSITY_ROOTFS", f"{folder}/php.tar")),
        )
        if not root.exists():  # the file that DENSITY_ROOTFS names is made once, and kept
            subprocess.run(
                ["mmdebstrap", "--quiet", "--variant=minbase", "--include=php-cli", "bookworm", root], check=True
            )
        catalogue.write_text(APPLICATION)
        try:
            fofoca("lab", "up", "--nodes", "1", "--memory", memory, "--catalogue", str(catalogue))
            fofoca("lab", "kill", "n1")
            config = Path(json.loads((layout.state_folder() / "lab.json").read_text())["nodes"][0]["config"])
            text = config.read_text().replace(layout.container_subnet(1), NETWORK)
            config.write_text(text.replace(f'bridge = "{layout.CONTAINERS_BRIDGE}"\n', ""))
            fofoca("lab", "start", "n1")
            fofoca("image", "import", "php", str(root))
            yield
        finally:
            fofoca("lab", "down")


def ours(sites: int, plan: Visits, memory: str) -> Seen:
    kernel = kernel_mib()
    with a_lab(memory):
        client = [sys.executable, __file__, "--client"]
        times = json.loads(fofoca("lab", "exec", "n1", "--", *client, given=json.dumps([sites, plan])))
        phases = Counter(site["phase"] for site in json.loads(fofoca("site", "ls", "--json")))
        print(f"sites at the end: {dict(phases)}", file=sys.stderr)
        return Seen(times, memory_mib(cleanup.keepers()), kernel_mib() - kernel, phases.total() - phases["asleep"])


def pools(sites: int, plan: Visits) -> Seen:
    """The same visits to PHP-FPM behind nginx."""
    kernel, folder = settled_kernel_mib(), Path(tempfile.mkdtemp(prefix="density."))
    folder.chmod(0o755)
    (folder / "index.php").write_text(PAGE)
    pool = (
        "[u{0}]\nuser = nobody\nlisten = {1}/{0}.sock\nlisten.mode = 0666\npm = ondemand\npm.max_children = 2\n"
        "pm.process_idle_timeout = {2:g}s\nphp_admin_value[memory_limit] = 256M\n"
    )
    text = "".join(pool.format(site, folder, IDLE_S) for site in range(sites))
    (folder / "fpm.conf").write_text(f"[global]\nerror_log = {folder}/log\ndaemonize = no\n{text}")
    php = f"fastcgi_pass unix:{folder}/$arg_s.sock; fastcgi_param SCRIPT_FILENAME {folder}/index.php;"
    php += " fastcgi_read_timeout 4s;"  # now and then a pool misses a request; memory is taken before workers end
    server = f"listen 127.0.0.1:8099; location / {{ {php} fastcgi_param REQUEST_METHOD GET; }}"
    (folder / "nginx.conf").write_text(
        f"daemon off; pid {folder}/pid; error_log {folder}/errors; events {{}}\n"
        f"http {{ access_log off; server {{ {server} }} }}\n"
    )
    program = next(each for each in Path("/usr/sbin").glob("php-fpm*"))
    fpm = subprocess.Popen([str(program), "-y", str(folder / "fpm.conf"), "-R"])
    nginx = subprocess.Popen(["/usr/sbin/nginx", "-p", str(folder), "-c", str(folder / "nginx.conf")])
    try:
        while not (folder / f"{sites - 1}.sock").exists():
            if fpm.poll() is not None:
                raise SystemExit(f"{program} exited with status {fpm.returncode}.")
            time.sleep(0.1)
        time.sleep(1)
        times = visit(sites, plan, lambda site: get("127.0.0.1:8099", f"/?s={site}", {}))
        up = len(psutil.Process(fpm.pid).children())
        return Seen(times, memory_mib([fpm.pid, nginx.pid]), kernel_mib() - kernel, up)
    finally:
        for process in (nginx, fpm):
            process.terminate()
            process.wait()
        shutil.rmtree(folder)


def summary(seen: Seen, sites: int) -> dict[str, Any]:
    times = {kind: sorted(each) for kind, each in sorted(seen.times_ms.items())}
    at = {kind: [round(each[(len(each) - 1) * p // 100], 1) for p in PERCENTILES] for kind, each in times.items()}
    gib = max(1, seen.processes_mib + seen.kernel_mib) / 1024
    return {
        "visits": {kind: len(each) for kind, each in times.items()},
        "first_byte_ms": at,
        "processes_mib": seen.processes_mib,
        "kernel_mib": seen.kernel_mib,
        "up": seen.up,
        "sites_per_gib": round(sites / gib),
        "up_per_gib": round(seen.up / gib),
    }


def show(name: str, told: dict[str, Any]) -> None:
    print(
        f"{name}: {told['processes_mib']} MiB in processes, {told['kernel_mib']} MiB in the kernel, {told['up']} "
        "sites up"
    )
    print(f"  {told['sites_per_gib']} sites per GiB, {told['up_per_gib']} of them up")
    for kind, ms in told["first_byte_ms"].items():
        print(f"  {kind:<16}{told['visits'][kind]:>6} times {ms}", flush=True)


def main() -> None:
    if sys.argv[1:] == ["--client"]:
        sites, plan = json.load(sys.stdin)
        print(json.dumps(visit(sites, plan, through_the_door)))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trace", type=Path, metavar="FILE")
    parser.add_argument("--sites", type=int, default=1000)
    parser.add_argument("--memory", default="4G")
    parser.add_argument("--awake", type=int, default=50)
    parser.add_argument("--for", dest="for_s", type=float, default=60.0)
    parser.add_argument("--only", choices=("fofoca", "php-fpm"))
    parser.add_argument("--json", action="store_true")
    asked, rng = parser.parse_args(), random.Random(1)
    offered = recorded(asked.trace, asked.sites, rng) if asked.trace else zipf(asked.sites, rng)
    plan = thinned(offered, asked.awake, asked.for_s, rng)
    rivals = {"fofoca": lambda: ours(asked.sites, plan, asked.memory), "php-fpm": lambda: pools(asked.sites, plan)}
    told = ((name, summary(run(), asked.sites)) for name, run in rivals.items() if asked.only in (None, name))
    if asked.json:
        print(json.dumps(dict(told), indent=2))
        return
    met = len({site for _, site in plan})
    print(f"{len(plan)} visits to {met} sites; time to first byte in ms: p50, p95, p99 and maximum")
    for name, each in told:
        show(name, each)


if __name__ == "__main__":
    main()
