"""Compare the gateway with plain reverse proxies and raw lxc-execute, and check its performance targets.

    python benchmarks/gateway/compare.py [--rounds 1500] [--starts 20] [--at-once 100] [--sites 2000]
                                      [--only warm,cold,asleep] [--json]

A full run takes about four minutes and has three parts:

- warm: Send one request at a time to a fast backend, alternating between a direct connection, the gateway, nginx and
  HAProxy. Both keep-alive and new connections are measured.
- cold: In a three-node lab, measure the time from the request for a new site to its complete response. The baseline is
  raw `lxc-execute` of the same command on a bridge, from spawn to first response. The two alternate, with a pause
  before each start, because back-to-back containers start 10 ms faster. This part also measures a frozen site and many
  concurrent cold starts across all gateways. It requires root and LXC.
- asleep: Measure an idle agent's memory and CPU, with no sites and with many sleeping sites (`sleeping.py`).

The benchmark cleans up after itself. It exits with status 1 if a target is missed.
"""

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import trio
from proxies import connect, run_proxies, time_new_connection, time_request
from sleeping import IdleUsage, measure

sys.path += [str(Path(__file__).parents[1] / "runtime"), str(Path(__file__).parents[1] / "queue")]
from lab import lab, percentile
from start_overhead import make_image, raw_lxc_runtime

from fofoca_cli.lab import state
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.supervisor import build
from node.gateway.proxy.catalogue import DEMO
from node.host.cgroups import remove_tree
from node.network.bridges import ensure_bridge, remove_interface
from node.network.interface import NetworkSpec

Times = dict[str, list[float]]
BRIDGE = "ffdoor0"
GATEWAY = "10.213.9.1/24"
PORT = 8080
ADDRESSES = [f"10.213.9.{last}" for last in range(2, 255)]
"""Each start uses a new address, because the host caches the MAC address of an address's previous user."""
COMMAND = tuple(word.replace("{port}", str(PORT)) for word in DEMO.command)
WARM_UP = 50
PAUSE_S = 0.6  # The same pause as in `inside.py`.
POLL_S = 0.001
RAW_TIMEOUT_S = 20.0
REST_S = 10.0
WARM_MS_MAX = 2.0
THAW_MS_MAX = 100.0
COLD_RATIO_MAX = 1.3
ASLEEP_CPU_MAX = 0.5
ASLEEP_KIB_MAX = 16.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1500, help="Number of warm requests.")
    parser.add_argument("--starts", type=int, default=20, help="Number of cold starts, and of thaws.")
    parser.add_argument("--at-once", type=int, default=100)
    parser.add_argument("--sites", type=int, default=2000, help="Number of sleeping sites.")
    parser.add_argument("--only", default="warm,cold,asleep")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    times: Times = {}
    statuses: dict[str, Any] = {}
    if "warm" in options.only:
        times |= warm(options.rounds)
    if "cold" in options.only:
        cold_times, statuses = cold(options.starts, options.at_once)
        times |= cold_times
    rest = measure(options.sites, REST_S) if "asleep" in options.only else None
    targets = list(evaluate_targets(times, statuses, rest, options.sites))
    report(times, targets, options.json)
    if not all(target.met for target in targets):
        raise SystemExit(1)


def warm(rounds: int) -> Times:
    times: Times = {}
    with run_proxies() as ports:
        connections = {name: connect(port) for name, port in ports.items()}
        for number in range(rounds + WARM_UP):
            for name, port in ports.items():
                took = {
                    f"{name}, kept connection": time_request(connections[name]),
                    f"{name}, new connection": time_new_connection(port),
                }
                for key, took_ms in took.items():
                    if number >= WARM_UP:
                        times.setdefault(key, []).append(took_ms)
        for connection in connections.values():
            connection.close()
    return dict(sorted(times.items(), key=lambda item: "new" in item[0]))


def cold(starts: int, count: int) -> tuple[Times, dict[str, Any]]:
    with ExitStack() as stack:
        top = Path(tempfile.mkdtemp(prefix="fofoca-bench."))
        stack.callback(shutil.rmtree, top, ignore_errors=True)
        top.chmod(0o711)
        image = make_image(top / "image")
        for applet in ("sh", "mkdir", "cat", "hostname", "httpd"):
            (image / "bin" / applet).symlink_to("busybox")
        ensure_bridge(BRIDGE, GATEWAY)
        # An ARP request that is sent before the container's link is up is retried after one second by default. That
        # delay would dominate the measured start time.
        Path(f"/proc/sys/net/ipv4/neigh/{BRIDGE}/retrans_time_ms").write_text("5")
        stack.callback(remove_interface, BRIDGE)
        runtime = raw_lxc_runtime(top / "run", build(top / "bin"), f"fofoca-bench-{os.getpid()}")
        stack.callback(lambda: trio.run(runtime.purge))
        stack.enter_context(lab(3, 4, "lxc"))
        run_client("cold", 2)  # Distribute the image to the nodes.
        times: Times = {"cold, raw lxc-execute": [], "cold, fofoca": []}
        for number in range(0, starts, 5):
            times["cold, fofoca"] += run_client("cold", min(5, starts - number))
            for offset in range(min(5, starts - number)):
                times["cold, raw lxc-execute"].append(trio.run(raw, runtime, image, number + offset))
        times["thaw, fofoca"] = run_client("thaw", starts)
        burst = run_client("at-once", count)
        times[f"{count} cold at once"] = burst["times_ms"]
        return times, burst["answers"]


def run_client(verb: str, number: int) -> Any:
    """Run `inside.py` on a lab node and return its results."""
    running = state.load()
    assert running is not None
    gateways = ",".join(node.gateway_url.removeprefix("http://") for node in running.nodes)
    command = shutil.which("fofoca") or str(Path(__file__).parents[2] / ".venv/bin/fofoca")
    inside = [sys.executable, str(Path(__file__).with_name("inside.py")), verb, str(number)]
    done = subprocess.run(
        [command, "lab", "exec", running.nodes[0].name, "--", *inside],
        stdout=subprocess.PIPE,
        env={**os.environ, "FOFOCA_DOORS": gateways, "FOFOCA_TOKEN": running.token},
        check=True,
    )
    return json.loads(done.stdout)


def demo(name: str, image: Path, address: str) -> ContainerSpec:
    """Return the container spec of the gateway's demo application."""
    return ContainerSpec(
        name=name,
        argv=COMMAND,
        rootfs=image,
        user_base=400_000,
        memory_bytes=16 << 20,
        cpu_milli=50,
        pids_max=16,
        tmpfs_bytes=16 << 20,
        network=NetworkSpec(BRIDGE, f"{address}/24"),
    )


async def raw(runtime: LxcRuntime, image: Path, number: int) -> float:
    """Time `lxc-execute` and the application's start.

    Control groups, the layer and the bridge are prepared beforehand.
    """
    address = ADDRESSES[number % len(ADDRESSES)]
    container = demo(f"r.{number}", image, address)
    await trio.sleep(PAUSE_S)
    await runtime.prepare(container)
    directory = runtime._index.directory(container.name)
    command, env = runtime._command(container, directory)
    with (directory.path / "ready").open("rb+", buffering=0):  # The start hook signals readiness here.
        began = time.perf_counter()
        process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        while not is_responding(address):
            if process.poll() is not None or time.perf_counter() - began > RAW_TIMEOUT_S:
                raise SystemExit(f"Raw lxc-execute failed: no response from {address}:{PORT}.")
            time.sleep(POLL_S)
        took_ms = (time.perf_counter() - began) * 1000
    for child in psutil.Process(process.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            child.kill()
    process.wait()
    for path in runtime._cgroups.directories(container.name):
        remove_tree(path)
    await runtime.remove(container.name)
    return took_ms


def is_responding(address: str) -> bool:
    """Return whether the application responds with status 200."""
    try:
        with socket.create_connection((address, PORT), timeout=0.02) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return b"200" in connection.recv(4096)
    except OSError:
        return False


class Target(NamedTuple):
    """A performance target, the measured value, and whether the target was met."""

    what: str
    measured: str
    target: str
    met: bool


def evaluate_targets(
    times: Times, statuses: dict[str, Any], rest: tuple[IdleUsage, IdleUsage] | None, sites: int
) -> Iterator[Target]:
    """Compare the measurements with the targets."""
    p50 = {name: percentile(values, 0.5) for name, values in times.items()}
    for way in ("kept", "new"):
        if f"fofoca, {way} connection" in p50:
            added = p50[f"fofoca, {way} connection"] - p50[f"direct, {way} connection"]
            yield Target(f"warm: added at p50, {way} connection", f"{added:.2f} ms", "<= 2 ms", added <= WARM_MS_MAX)
    if "thaw, fofoca" in p50:
        thaw = p50["thaw, fofoca"]
        yield Target("thaw to response, p50", f"{thaw:.0f} ms", "<= 100 ms", thaw <= THAW_MS_MAX)
        ratio = p50["cold, fofoca"] / p50["cold, raw lxc-execute"]
        yield Target("cold start, p50, relative to raw", f"{ratio:.2f} x", "<= 1.30 x", ratio <= COLD_RATIO_MAX)
        status_text = ", ".join(f"{count} with status {status}" for status, count in statuses.items())
        yield Target(
            f"{sum(statuses.values())} cold at once: responses", status_text, "all with 200", set(statuses) == {"200"}
        )
    if rest is not None:
        before, after = rest
        each_kb = (after.memory_mib - before.memory_mib) * 1024 / sites
        cpu = after.cpu_percent - before.cpu_percent
        yield Target(f"{sites} asleep: extra idle CPU", f"{cpu:+.2f} %", "<= 0.5 %", cpu <= ASLEEP_CPU_MAX)
        yield Target(f"{sites} asleep: memory per site", f"{each_kb:.1f} KiB", "<= 16 KiB", each_kb <= ASLEEP_KIB_MAX)


def report(times: Times, targets: list[Target], as_json: bool) -> None:
    rows = {name: [percentile(values, share) for share in (0.5, 0.95, 0.99)] for name, values in times.items()}
    if as_json:
        named = {name: dict(zip(("p50_ms", "p95_ms", "p99_ms"), row, strict=True)) for name, row in rows.items()}
        print(json.dumps({**named, "targets": [target._asdict() for target in targets]}))
        return
    print(f"{'ms':36}{'p50':>9}{'p95':>9}{'p99':>9}{'runs':>7}")
    for name, row in rows.items():
        print(f"{name:36}" + "".join(f"{value:9.2f}" for value in row) + f"{len(times[name]):7}")
    print(f"\n{'target':36}{'measured':>14}{'limit':>12}")
    for target in targets:
        print(f"{target.what:36}{target.measured:>14}{target.target:>12}  {'met' if target.met else 'MISSED'}")


if __name__ == "__main__":
    main()
