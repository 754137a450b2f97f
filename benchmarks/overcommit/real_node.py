"""Compare a real node that learns its overcommit ratio with its simulation, replaying hours of usage in minutes.

    python benchmarks/overcommit/real_node.py FOLDER [--containers 400] [--minutes 10] [--hours 2]
                                              [--cpu-milli 600]

The benchmark starts an agent with one day of usage history and submits more containers than it can admit. Each
container requests 20 millicores and replays the usage of one PlanetLab recording in FOLDER. The same estimator then
processes the same tasks without a node.

The output shows the committed and used CPU of both at each step, their difference, and the cost of learning. Use
`--minutes 2 --hours 1` for a short run. Requires root, LXC, busybox-static and gcc.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
import tracemalloc
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import fmean
from typing import Any

import trio

from node.containers.runtime.protocol import Usage
from node.driver.task_sampler import PERIOD_S, TaskSampler
from node.driver.usage import INTERVAL_S
from node.host.cgroups import PAYLOAD, Cgroups, remove_tree
from node.images.busybox import build_busybox_rootfs
from node.ledger.sqlite.ledger import SqliteLedger
from node.security.keys import ClusterKeys, write_keys
from node.security.tokens import Tokens
from scheduler.core.records import LEARNED
from scheduler.executor.learning import ROW
from scheduler.model.actions import Put
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.overcommit.cpu_peak import STEPS_PER_DAY, STEPS_PER_HOUR
from scheduler.overcommit.history import encode_history, restore_history
from scheduler.overcommit.node import Claim, NodeOvercommit, OvercommitPolicy, Use, claim_of
from scheduler.overcommit.relatives import PEER_RELATIVES_MAX

HERE = Path(__file__).parent
MILLI = 20
PORT = 18650
STEP_S = 300
START_S = 120.0
"""The time allowed for starting the agent and importing the image."""
MEMORY_BYTES = 6 << 30
TASK_BYTES = 16 << 20
NAME = "replay"
MANY = 300
GROUP = "fofoca-replay"
FOFOCA = [sys.executable, "-m", "fofoca_cli"]
KEY = os.urandom(32)
TOKEN = Tokens(KEY).create("root", "admin", time.time())
AT = ["--node-api", f"http://127.0.0.1:{PORT}"]
CONFIG = """
[node]
name = "replay"
data_dir = "{folder}/data"
[api]
port = {port}
[gossip]
port = {gossip}
[resources]
cpu_milli = {cpu}
memory_bytes = "6G"
overcommit = "auto"
overcommit_step_s = {step_s}
[runtime]
kind = "lxc"
first_user_id = 1900000000
cgroup_root = "{group}"
bridge = "brreplay"
address_pool = "10.79.98.0/24"
"""
Series = list[list[float]]
Cores = list[tuple[float, float]]
"""The committed and used cores at each step."""


def call(path: str, body: Any = None) -> Any:
    """Call the agent's API and return the decoded response."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json", "authorization": f"Bearer {TOKEN}"}
    request = urllib.request.Request(f"http://127.0.0.1:{PORT}{path}", data, headers)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def used_s() -> float:
    """Return the total CPU seconds that the node's containers have used."""
    v1 = Path(f"/sys/fs/cgroup/cpuacct/{GROUP}/cpuacct.usage")
    v2 = Path(f"/sys/fs/cgroup/{GROUP}/cpu.stat")
    return int(v1.read_text()) / 1e9 if v1.exists() else int(v2.read_text().split()[1]) / 1e6


def prioritize_containers() -> None:
    """Give the containers the maximum CPU weight, so that other processes on this host do not distort their usage."""
    for file, weight in ((f"cpu/{GROUP}/cpu.shares", "262144"), (f"{GROUP}/cpu.weight", "10000")):
        if (path := Path("/sys/fs/cgroup") / file).exists():
            path.write_text(weight)


@contextmanager
def agent(directory: Path, cpu_milli: int, step_s: float, history: bytes) -> Iterator[None]:
    """Run an agent whose ledger is seeded with the given usage history."""

    async def seed_ledger() -> None:
        ledger = await SqliteLedger.open(directory / "data/ledger.db")
        await ledger.commit([Put(LEARNED, ROW, history)])
        await ledger.close()

    (directory / "data").mkdir(mode=0o700)
    os.environ["FOFOCA_TOKEN"] = TOKEN
    write_keys(directory / "data/cluster.key", ClusterKeys(0, (KEY,)))
    trio.run(seed_ledger)
    values = {"folder": directory, "port": PORT, "gossip": PORT + 1, "cpu": cpu_milli, "step_s": step_s, "group": GROUP}
    (directory / "agent.toml").write_text(CONFIG.format(**values))
    with (directory / "log").open("w") as log:
        process = subprocess.Popen([*FOFOCA, "agent", "--config", directory / "agent.toml"], stderr=log)
    try:
        while "ready" not in (directory / "log").read_text():
            if process.poll() is not None:
                raise SystemExit((directory / "log").read_text())
            time.sleep(0.2)
        yield
    finally:
        process.terminate()
        process.wait()
        subprocess.run([*FOFOCA, "node", "shutdown", "--config", directory / "agent.toml"], check=False)
        mounts = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
        for mount in reversed([mount for mount in mounts if mount.startswith(str(directory))]):
            subprocess.run(["umount", "-l", mount], check=False)
        clean_up()
        print((directory / "log").read_text()[-1000:], file=sys.stderr)


def clean_up() -> None:
    """Remove the resources that outlive an agent: its bridge, firewall tables and control groups."""
    subprocess.run(["ip", "link", "delete", "brreplay"], check=False)
    tables = subprocess.run(["nft", "list", "tables"], capture_output=True, text=True, check=False).stdout
    for line in filter(lambda line: "fofoca_" in line, tables.splitlines()):
        table = line.split()[1:]
        if "brreplay" in subprocess.run(["nft", "list", "table", *table], capture_output=True, text=True).stdout:
            subprocess.run(["nft", "delete", "table", *table], check=False)
    groups = Path("/sys/fs/cgroup")
    for path in (groups / GROUP, *(path / GROUP for path in groups.iterdir() if path.is_dir())):
        remove_tree(path)


def run(series: Series, cpu_milli: int, step_s: float, first: int, steps: int, history: bytes) -> tuple[Cores, float]:
    """Run a real node from step `first`.

    Return its cores per step, and the CPU seconds needed to sample one container.
    """
    cores: Cores = []
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        build_busybox_rootfs(directory / "root")
        subprocess.run(["gcc", "-O1", "-static", "-o", directory / "root/bin/replay", HERE / "replay.c"], check=True)
        (directory / "root/series").write_text("".join(" ".join(map(str, samples)) + "\n" for samples in series))
        with agent(directory, cpu_milli, step_s, history):
            prioritize_containers()
            subprocess.run([*FOFOCA, "image", "import", *AT, NAME, directory / "root"], check=True, stdout=sys.stderr)
            begin = first * step_s
            line = f"exec replay /series $FOFOCA_TASK_INDEX {begin} {round(step_s * 1000)} {MILLI}"
            job = {"name": NAME, "argv": ["sh", "-c", line], "image": NAME, "network": "none"}
            job |= {"cpu_milli": MILLI, "memory_bytes": TASK_BYTES, "array": f"0-{len(series) - 1}"}
            if time.time() > begin - step_s:
                raise SystemExit(
                    f"The agent took more than {START_S:g} s to start. Run the benchmark on an idle machine."
                )
            time.sleep(begin - step_s - time.time())
            id_ = call("/v1/jobs", job)["id"]
            time.sleep(max(0.0, begin - time.time()))
            before = used_s()
            for step in range(steps):
                time.sleep(max(0.0, begin + (step + 1) * step_s - 0.5 - time.time()))
                now = used_s()
                (node,) = call("/v1/nodes")
                cores.append((node["committed"]["cpu_milli"] / 1000, (now - before) / step_s))
                before = now
                print(f"step {step + 1} of {steps}: {node['containers']} containers, {cores[-1]}", file=sys.stderr)
            groups = Cgroups(GROUP)
            counters = groups.counters
            names = groups.names()
            begun_s = time.process_time()
            for container in names:
                with suppress(OSError):  # The container is starting or exiting.
                    for read in (counters.pids, counters.memory, counters.cpu_ns, counters.waited_ns):
                        read(f"{container}/{PAYLOAD}")
            sample_s = (time.process_time() - begun_s) / len(names)
            subprocess.run([*FOFOCA, "cancel", *AT, str(id_)], check=True, stdout=sys.stderr)
            while call("/v1/nodes")[0]["containers"]:
                time.sleep(0.5)
    return cores, sample_s


def simulate(
    series: Series, cpu_milli: int, first: int, steps: int, history: bytes | None = None
) -> tuple[Cores, NodeOvercommit]:
    """Run the estimator without a node, and return its cores per step and its learned state.

    As on the real node, tasks arrive one step before the first measured step.
    """
    node = NodeOvercommit(OvercommitPolicy(None, None))
    capacity = Resources(cpu_milli, MEMORY_BYTES)
    live = 0
    cores = Cores()
    if history is not None:
        restore_history(node, history)
    claim = claim_of("root", JobSpec(NAME, ("sh",), Resources(MILLI, TASK_BYTES), image=NAME))
    for step in range(-1, steps):
        committed = Resources(live * MILLI, live * claim.request.memory_bytes)
        while live < len(series) and node.permitted(capacity, committed).cpu_milli >= committed.cpu_milli + MILLI:
            node.reserve(live, claim)
            live += 1
            committed = Resources(live * MILLI, live * claim.request.memory_bytes)
        shares = [samples[max(0, step) % len(samples)] / 100 for samples in series[:live]]
        uses = {task: Use(share * MILLI / 1000, 1 << 20) for task, share in enumerate(shares)}
        cores.append((live * MILLI / 1000, sum(use.cores for use in uses.values())))
        node.learn(first + step, uses, capacity)
    return cores[1:], node


def scans_per_s() -> float:
    """Return how often the agent scans `MANY` containers, by counting its sampler's scans over whole periods."""
    usage = {f"1001.{index}.1": Usage(memory_bytes=0, cpu_ns=0, pids=1) for index in range(MANY)}
    scans = 0

    def scan() -> dict[str, Usage]:
        nonlocal scans
        scans += 1
        return usage

    sampler = TaskSampler(scan, PERIOD_S, 0.0)
    sampler.sample(0.0)
    scans = 0
    for tick in range(1, round(STEP_S / INTERVAL_S) + 1):
        sampler.sample(tick * INTERVAL_S)
    return scans / STEP_S


def cost(sample_s: float) -> tuple[float, int]:
    """Return the fraction of a core and the bytes that learning needs for `MANY` tasks with a full history.

    `sample_s` is the CPU time needed to sample one container.
    """
    uses = {task: Use(0.01, 1 << 20) for task in range(MANY)}
    tracemalloc.start()
    node = NodeOvercommit(OvercommitPolicy(None, None))
    node.cpu.levels.merge_peer_levels(dict.fromkeys(range(PEER_RELATIVES_MAX), 0.1))
    node.memory.merge_peer_peaks(dict.fromkeys(range(PEER_RELATIVES_MAX), 1e6))
    for task in uses:
        node.reserve(task, Claim(Resources(MILLI, TASK_BYTES), relatives=(2 * task, 2 * task + 1)))
    for step in range(STEPS_PER_HOUR):
        node.learn(step, uses, Resources(1000, MEMORY_BYTES))
    size = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    begun_s = time.process_time()
    for step in range(STEPS_PER_HOUR):
        node.learn(step, uses, Resources(1000, MEMORY_BYTES))
        encode_history(node)
    learning_share = (time.process_time() - begun_s) / STEPS_PER_HOUR / STEP_S
    return learning_share + sample_s * MANY * scans_per_s(), size


def main() -> None:
    """Run the real node and the simulation, and print them side by side."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument(
        "--containers", type=int, default=400, help="Number of containers to submit. About half run at once."
    )
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--hours", type=float, default=2)
    parser.add_argument(
        "--cpu-milli", type=int, default=600, help="The node's CPU in millicores. A smaller node fills sooner."
    )
    options = parser.parse_args()
    files = sorted(options.folder.iterdir())[: options.containers]
    series = [[min(100.0, float(line)) for line in path.read_text().split()] for path in files]
    steps = round(options.hours * 3600 / STEP_S)
    step_s = options.minutes * 60 / steps
    first = int((time.time() + START_S) // step_s) + 2
    history = encode_history(simulate(series, options.cpu_milli, first - STEPS_PER_DAY, STEPS_PER_DAY)[1])
    real, sample_s = run(series, options.cpu_milli, step_s, first, steps, history)
    simulated, _ = simulate(series, options.cpu_milli, first, steps, history)
    print("step committed: node  simulated   used: node  simulated")
    for step, (actual, expected) in enumerate(zip(real, simulated, strict=True), 1):
        print(f"{step:4}  {actual[0]:14.2f}  {expected[0]:9.2f}  {actual[1]:11.3f}  {expected[1]:9.3f}")
    for column, label in enumerate(("committed", "used")):
        actual = fmean(sample[column] for sample in real)
        expected = fmean(sample[column] for sample in simulated)
        print(f"{label}: mean {actual:.3f} cores, simulated {expected:.3f}: {actual / expected - 1:+.1%}")
    share, size = cost(sample_s)
    print(f"learning, {MANY} containers: {share:.2%} of a core, {size / 1e6:.1f} MB")


if __name__ == "__main__":
    main()
