"""Compare how many customer websites one host can serve with Fofoca sites and with PHP-FPM pools.

    python benchmarks/gateway/density.py [--trace FILE] [--sites 1000] [--memory 4G] [--awake 50] [--for 60] [--json]

Each customer has a PHP site with a 256 MiB limit. Every site is first visited once, which fills the node. Visits then
follow FILE, a table in the format of the Azure Functions Trace 2019: one row per customer, with three name columns
followed by the calls in each minute. The trace is compressed into `--for` seconds and sampled so that about `--awake`
sites are awake. Without a file, popularity follows a Zipf distribution.

The same visits are sent to one lab node, and to nginx with one `ondemand` PHP-FPM pool per customer. The report shows
the time to first byte for awake, frozen, stopped and new sites, and the number of rejected requests. It also shows the
final memory usage of the processes and of the kernel, including zram. Two more nodes without sites make the lab highly
available, and their memory is included.

Requires root, LXC, and Debian's php-fpm, nginx-light and mmdebstrap. The benchmark cleans up after itself.
"""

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

from fofoca_cli.lab import cleanup, layout

FOFOCA = shutil.which("fofoca", path=Path(sys.executable).parent) or "fofoca"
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
"""A larger container network, because a lab's default network has only 253 addresses."""
FIRST_AT_ONCE = 3
VISITORS_MAX = 500
PERCENTILES = (50, 95, 99, 100)
KERNEL_MEMORY_FIELDS = ("Slab", "KernelStack", "PageTables", "Percpu")
Visits = list[tuple[float, int]]


class Response(NamedTuple):
    """The result of a request.

    `instance` identifies the serving process. `cold` is true if the gateway woke the site.
    """

    status: int
    instance: str
    cold: bool
    first_byte_ms: float


class Measurement(NamedTuple):
    """Times to first byte by site state, the final memory usage, and the number of sites that still have a process
    (`up`).
    """

    times_ms: dict[str, list[float]]
    processes_mib: int
    kernel_mib: int
    up: int


def read_visits(path: Path, sites: int, rng: random.Random) -> Visits:
    """Return one visit for each minute in which a customer had calls. Times are fractions of the trace's duration."""
    with path.open(newline="") as file:
        rows = [row[3:] for row in csv.reader(file)][1 : sites + 1]
    if len(rows) < sites:
        raise SystemExit(f"--trace {path} has {len(rows)} customers, but --sites requires {sites}.")
    minutes = ((site, minute) for site, row in enumerate(rows) for minute, calls in enumerate(row) if float(calls))
    return [((minute + rng.random()) / len(rows[site]), site) for site, minute in minutes]


def zipf(sites: int, rng: random.Random) -> Visits:
    chosen = rng.choices(range(sites), [1 / (rank + 1) for rank in range(sites)], k=100_000)
    return [(rng.random(), site) for site in chosen]


def sample_visits(offered: Visits, awake: int, for_s: float, rng: random.Random) -> Visits:
    """Sample (time, site) visits so that on average `awake` distinct sites are visited in each idle period."""
    windows: set[tuple[int, int]] = set()
    plan: Visits = []
    for share, site in rng.sample(offered, len(offered)):
        if len(windows) >= awake * for_s / IDLE_S:
            break
        plan.append((share * for_s, site))
        windows.add((int(share * for_s / IDLE_S), site))
    return sorted(plan)


def visit(sites: int, plan: Visits, send_request: Callable[[int], Response]) -> dict[str, list[float]]:
    """Visit each site once, wait until the sites sleep, and then run the plan without waiting for earlier responses."""
    seen: dict[str, list[float]] = defaultdict(list)
    instances: dict[int, str] = {}

    def visit_site(site: int) -> None:
        before = instances.get(site)
        response = send_request(site)
        if response.status == 200:
            instances[site] = response.instance
            same = "frozen" if response.cold else "awake"
            kind = "never asked for" if before is None else same if before == response.instance else "stopped"
        else:
            kind = f"refused: {response.status}"
        seen[kind].append(response.first_byte_ms)

    with ThreadPoolExecutor(FIRST_AT_ONCE) as visitors:
        list(visitors.map(visit_site, random.Random(2).sample(range(sites), sites)))
    time.sleep(IDLE_S)
    with ThreadPoolExecutor(VISITORS_MAX) as visitors:
        began = time.monotonic()
        futures = []
        for due_s, site in plan:
            time.sleep(max(0.0, began + due_s - time.monotonic()))
            futures.append(visitors.submit(visit_site, site))
        for future in futures:
            future.result()
    return seen


def get(where: str, path: str, headers: dict[str, str]) -> Response:
    connection = http.client.HTTPConnection(where, timeout=60)
    started_s = time.monotonic()
    try:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        took_ms = (time.monotonic() - started_s) * 1000
        return Response(response.status, response.read().decode(), "X-Fofoca-Cold-Start" in response.headers, took_ms)
    except OSError, http.client.HTTPException:
        return Response(0, "", cold=False, first_byte_ms=(time.monotonic() - started_s) * 1000)
    finally:
        connection.close()


def request_via_gateway(site: int) -> Response:
    """Request a site through the gateway, with the headers that a reverse proxy would add."""
    user = f"u{site}"
    gateway = os.environ["FOFOCA_DOOR"].split("//")[1]
    named = {"Host": f"{user}.example", "X-User": user, "X-Backend": f"b:u:{user}:1", "X-Application": "php"}
    return get(gateway, "/", named)


def memory_mib(roots: list[int]) -> int:
    """Return the proportional set size (PSS), in MiB, of the given processes and their descendants."""
    size = 0
    for pid in cleanup.descendants_of(set(roots)):
        with suppress(psutil.Error):
            size += psutil.Process(pid).memory_full_info().pss
    return size >> 20


def kernel_mib() -> int:
    lines = Path("/proc/meminfo").read_text().splitlines()
    zram = sum(int(path.read_text().split()[2]) for path in Path("/sys/block").glob("zram*/mm_stat"))
    return (sum(int(line.split()[1]) for line in lines if line.split(":")[0] in KERNEL_MEMORY_FIELDS) >> 10) + (
        zram >> 20
    )


def settled_kernel_mib() -> int:
    """Return the kernel's memory usage once it has stopped falling. The kernel frees containers asynchronously."""
    before = kernel_mib()
    while True:
        time.sleep(2)
        before, last = kernel_mib(), before
        if before > last - 2:
            return before


def fofoca(*words: str, stdin: str = "") -> str:
    return subprocess.run([FOFOCA, *words], check=True, input=stdin, stdout=subprocess.PIPE, text=True).stdout


def php_files(directory: Path) -> tuple[Path, Path]:
    """Write the application catalogue and the archive of the PHP image, and return their paths."""
    catalogue = directory / "applications.toml"
    catalogue.write_text(APPLICATION)
    root = Path(os.environ.get("DENSITY_ROOTFS", directory / "php.tar"))
    if not root.exists():  # A file at DENSITY_ROOTFS is built once and reused.
        subprocess.run(
            ["mmdebstrap", "--quiet", "--variant=minbase", "--include=php-cli", "bookworm", root], check=True
        )
    return catalogue, root


@contextmanager
def php_lab(memory: str) -> Iterator[None]:
    """Run a lab whose first node has a large container network, a PHP image and all sites."""
    with tempfile.TemporaryDirectory() as directory:
        catalogue, root = php_files(Path(directory))
        try:
            fofoca("lab", "up", "--nodes", "3", "--memory", memory, "--catalogue", str(catalogue))
            fofoca("lab", "kill", "n1")
            config = Path(json.loads((layout.state_directory() / "lab.json").read_text())["nodes"][0]["config"])
            text = config.read_text().replace(layout.container_subnet(1), NETWORK)
            config.write_text(text.replace(f'bridge = "{layout.CONTAINERS_BRIDGE}"\n', ""))
            fofoca("lab", "start", "n1")
            fofoca("node", "cordon", "n2", "n3")
            fofoca("image", "import", "php", str(root))
            yield
        finally:
            fofoca("lab", "down")


def measure_fofoca(sites: int, plan: Visits, memory: str) -> Measurement:
    kernel = kernel_mib()
    with php_lab(memory):
        client = [sys.executable, __file__, "--client"]
        times = json.loads(fofoca("lab", "exec", "n1", "--", *client, stdin=json.dumps([sites, plan])))
        phases = Counter(site["phase"] for site in json.loads(fofoca("site", "ls", "--json")))
        print(f"sites at the end: {dict(phases)}", file=sys.stderr)
        return Measurement(
            times, memory_mib(cleanup.host_process_pids()), kernel_mib() - kernel, phases.total() - phases["asleep"]
        )


def measure_php_fpm(sites: int, plan: Visits) -> Measurement:
    """Run the same visits against PHP-FPM behind nginx."""
    kernel = settled_kernel_mib()
    directory = Path(tempfile.mkdtemp(prefix="density."))
    directory.chmod(0o755)
    (directory / "index.php").write_text(PAGE)
    pool = (
        "[u{0}]\nuser = nobody\nlisten = {1}/{0}.sock\nlisten.mode = 0666\npm = ondemand\npm.max_children = 2\n"
        "pm.process_idle_timeout = {2:g}s\nphp_admin_value[memory_limit] = 256M\n"
    )
    text = "".join(pool.format(site, directory, IDLE_S) for site in range(sites))
    (directory / "fpm.conf").write_text(f"[global]\nerror_log = {directory}/log\ndaemonize = no\n{text}")
    php = f"fastcgi_pass unix:{directory}/$arg_s.sock; fastcgi_param SCRIPT_FILENAME {directory}/index.php;"
    php += " fastcgi_read_timeout 4s;"  # Pools can miss requests. Finish before workers exit.
    server = f"listen 127.0.0.1:8099; location / {{ {php} fastcgi_param REQUEST_METHOD GET; }}"
    (directory / "nginx.conf").write_text(
        f"daemon off; pid {directory}/pid; error_log {directory}/errors; events {{}}\n"
        f"http {{ access_log off; server {{ {server} }} }}\n"
    )
    program = next(path for path in Path("/usr/sbin").glob("php-fpm*"))
    fpm = subprocess.Popen([str(program), "-y", str(directory / "fpm.conf"), "-R"])
    nginx = subprocess.Popen(["/usr/sbin/nginx", "-p", str(directory), "-c", str(directory / "nginx.conf")])
    try:
        while not (directory / f"{sites - 1}.sock").exists():
            if fpm.poll() is not None:
                raise SystemExit(f"{program} exited with status {fpm.returncode}.")
            time.sleep(0.1)
        time.sleep(1)
        times = visit(sites, plan, lambda site: get("127.0.0.1:8099", f"/?s={site}", {}))
        up = len(psutil.Process(fpm.pid).children())
        return Measurement(times, memory_mib([fpm.pid, nginx.pid]), kernel_mib() - kernel, up)
    finally:
        for process in (nginx, fpm):
            process.terminate()
            process.wait()
        shutil.rmtree(directory)


def summary(seen: Measurement, sites: int) -> dict[str, Any]:
    times = {kind: sorted(times_ms) for kind, times_ms in sorted(seen.times_ms.items())}
    at = {kind: [round(time[(len(time) - 1) * p // 100], 1) for p in PERCENTILES] for kind, time in times.items()}
    gib = max(1, seen.processes_mib + seen.kernel_mib) / 1024
    return {
        "visits": {kind: len(times_ms) for kind, times_ms in times.items()},
        "first_byte_ms": at,
        "processes_mib": seen.processes_mib,
        "kernel_mib": seen.kernel_mib,
        "up": seen.up,
        "sites_per_gib": round(sites / gib),
        "up_per_gib": round(seen.up / gib),
    }


def show(name: str, results: dict[str, Any]) -> None:
    print(
        f"{name}: {results['processes_mib']} MiB in processes, {results['kernel_mib']} MiB in the kernel, "
        f"{results['up']} "
        "sites up"
    )
    print(f"  {results['sites_per_gib']} sites per GiB, {results['up_per_gib']} of them up")
    for kind, ms in results["first_byte_ms"].items():
        print(f"  {kind:<16}{results['visits'][kind]:>6} times {ms}", flush=True)


def main() -> None:
    if sys.argv[1:] == ["--client"]:
        sites, plan = json.load(sys.stdin)
        print(json.dumps(visit(sites, plan, request_via_gateway)))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trace", type=Path, metavar="FILE")
    parser.add_argument("--sites", type=int, default=1000)
    parser.add_argument("--memory", default="4G")
    parser.add_argument("--awake", type=int, default=50)
    parser.add_argument("--for", dest="for_s", type=float, default=60.0)
    parser.add_argument("--only", choices=("fofoca", "php-fpm"))
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rng = random.Random(1)
    offered = read_visits(options.trace, options.sites, rng) if options.trace else zipf(options.sites, rng)
    plan = sample_visits(offered, options.awake, options.for_s, rng)
    systems = {
        "fofoca": lambda: measure_fofoca(options.sites, plan, options.memory),
        "php-fpm": lambda: measure_php_fpm(options.sites, plan),
    }
    results = ((name, summary(run(), options.sites)) for name, run in systems.items() if options.only in (None, name))
    if options.json:
        print(json.dumps(dict(results), indent=2))
        return
    visited = len({site for _, site in plan})
    print(f"{len(plan)} visits to {visited} sites; time to first byte in ms: p50, p95, p99 and maximum")
    for name, result in results:
        show(name, result)


if __name__ == "__main__":
    main()
