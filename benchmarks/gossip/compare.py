"""Compare failure detection and update propagation of Fofoca's gossip and Serf, with real processes.

    python benchmarks/gossip/compare.py [--agents 60] [--rounds 3] [--systems fofoca serf] [--json]

Both systems encrypt their traffic and use their default timings. Each row is the median time until the last agent has
logged an event:

- `tag`: one agent changes a tag.
- `agent crash`: one agent is killed. Its host refuses packets, which Fofoca uses as evidence and Serf does not.
- `host failure`: one agent is killed and its packets are dropped, so that both systems must wait for timeouts.

The times come from the agents' output as it is written, without polling. Serf logs an event before it batches it for
its handlers. The agents run in a private network namespace. Requires root and nft. Serf is skipped unless it is
installed (Debian's `serf`).
"""

import argparse
import base64
import json
import os
import re
import selectors
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

AGENT = Path(__file__).resolve().with_name("agent.py")
PORT = 7946
RPC_PORT = 7373
TIMEOUT_S = 120.0
SETTLE_S = 2.0
SERF_EVENT = re.compile(rb"serf: EventMember(Join|Update|Failed): (\S+)")
SERF_EVENT_NAMES = {b"Join": "join", b"Update": "update", b"Failed": "dead"}
ISOLATED = "FOFOCA_BENCH_ISOLATED"


def address(name: str) -> str:
    return f"127.0.1.{name.removeprefix('n')}"


class Cluster:
    """The agents of one system, and the time at which each first reported an event about another."""

    def __init__(self, system: str, stack: ExitStack) -> None:
        self._system = system
        self._stack = stack
        self._key = base64.b64encode(os.urandom(32)).decode()
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._unread: dict[str, bytes] = {}
        self._seen: dict[tuple[str, str], dict[str, float]] = {}
        self.agents: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        bind = f"{address(name)}:{PORT}"
        seed = f"{address('n1')}:{PORT}"
        command = [sys.executable, str(AGENT), name, bind, seed, self._key]
        if self._system == "serf":
            command = ["serf", "agent", f"-node={name}", f"-bind={bind}", f"-rpc-addr={address(name)}:{RPC_PORT}"]
            command += [f"-encrypt={self._key}", f"-retry-join={seed}", "-retry-interval=1s"]
        agent = self.agents[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._stack.enter_context(agent)
        self._stack.callback(agent.kill)
        assert agent.stdout is not None
        self._selector.register(agent.stdout, selectors.EVENT_READ, name)

    def wait(self, event: str, about: str) -> float:
        """Wait until all other agents have reported an event, and return the time of the last report."""
        reports = self._seen.setdefault((event, about), {})
        others = self.agents.keys() - {about}
        deadline_s = time.monotonic() + TIMEOUT_S
        while missing := others - reports.keys():
            if time.monotonic() > deadline_s:
                raise SystemExit(f"{self._system}: {', '.join(sorted(missing))} did not report '{event}' for {about}.")
            self._read()
        return max(map(reports.__getitem__, others))

    def settle(self) -> None:
        """Let the cluster become quiet, and forget all events."""
        until_s = time.monotonic() + SETTLE_S
        while time.monotonic() < until_s:
            self._read()
        self._seen.clear()

    def _read(self) -> None:
        for key, _ in self._selector.select(0.1):
            data = os.read(key.fd, 1 << 16)
            now_s = time.monotonic()
            if not data:
                self._selector.unregister(key.fileobj)
            *lines, self._unread[key.data] = (self._unread.get(key.data, b"") + data).split(b"\n")
            for event in filter(None, map(self._parse, lines)):
                self._seen.setdefault(event, {}).setdefault(key.data, now_s)

    def _parse(self, line: bytes) -> tuple[str, str] | None:
        if self._system == "fofoca":
            event = json.loads(line)
            return event["ev"], event.get("node", "")
        found = SERF_EVENT.search(line)
        return (SERF_EVENT_NAMES[found[1]], found[2].decode()) if found else None

    def change_tag(self, name: str, value: str) -> float:
        """Return the seconds until all agents have a changed tag."""
        began_s = time.monotonic()
        stdin = self.agents[name].stdin
        if self._system == "fofoca":
            assert stdin is not None
            stdin.write(json.dumps({"op": "tag", "k": "round", "v": value}).encode() + b"\n")
            return self.wait("update", name) - began_s
        command = ["serf", "tags", f"-rpc-addr={address(name)}:{RPC_PORT}", "-set", f"round={value}"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL):
            # Count from the agent's own event, so that the start-up of Serf's command is excluded.
            return self.wait("update", name) - self._seen["update", name].get(name, began_s)

    def kill(self, name: str, *, host: bool) -> float:
        """Return the seconds until all agents consider an agent dead."""
        if host:
            nft([f"add rule ip bench input ip daddr {address(name)} drop"])
        began_s = time.monotonic()
        self.agents.pop(name).kill()
        return self.wait("dead", name) - began_s


def nft(lines: Iterable[str]) -> None:
    subprocess.run(["nft", "-f", "-"], input="\n".join(lines) + "\n", text=True, check=True)


def measure(system: str, count: int, rounds: int) -> dict[str, float]:
    nft(["add table ip bench", "add chain ip bench input { type filter hook input priority 0; }"])
    nft(["flush table ip bench"])
    times: dict[str, list[float]] = {"tag": [], "agent crash": [], "host failure": []}
    with ExitStack() as stack:
        cluster = Cluster(system, stack)
        names = [f"n{number}" for number in range(1, count + 1)]
        for name in names:
            cluster.start(name)
        for name in names:
            cluster.wait("join", name)
        for number in range(rounds):
            cluster.settle()
            times["tag"].append(cluster.change_tag(names[number], str(number)))
        for _ in range(rounds):
            for row in ("agent crash", "host failure"):
                cluster.settle()
                times[row].append(cluster.kill(names.pop(), host=row == "host failure"))
    return {row: statistics.median(values) for row, values in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, default=60)
    parser.add_argument("--rounds", type=int, default=3, help="Each round kills two agents.")
    parser.add_argument("--systems", nargs="+", default=["fofoca", "serf"], choices=["fofoca", "serf"])
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    if not 0 < 2 * options.rounds < options.agents < 255:
        parser.error("--agents must be more than twice --rounds, and at most 254")
    if ISOLATED not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], {**os.environ, ISOLATED: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    if "serf" in options.systems and shutil.which("serf") is None:
        print("skipping Serf: it is not installed", file=sys.stderr)
        options.systems.remove("serf")
    results = {system: measure(system, options.agents, options.rounds) for system in options.systems}
    if options.json:
        print(json.dumps(results))
        return
    print(f"{options.agents} agents, seconds until the last one has logged the event")
    for system, row in results.items():
        print(f"{system:8}" + "   ".join(f"{name} {seconds:.2f}" for name, seconds in row.items()))


if __name__ == "__main__":
    main()
