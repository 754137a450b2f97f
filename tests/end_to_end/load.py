"""Send a steady load of requests to the published ports of a lab's nodes and record the results."""

import json
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from tests.end_to_end.command_line import CommandLine, stop

LOAD = """
import collections, http.client, json, sys, threading, time
seen, bad, over = collections.Counter(), [], threading.Event()
latest = dict.fromkeys(sys.argv[1:], "")
def ask(node):
    while not over.is_set():
        try:
            connection, step = http.client.HTTPConnection(node, timeout=20), "connecting"
            connection.connect()
            step = "asking"
            connection.request("GET", "/")
            answer = connection.getresponse()
            latest[node] = answer.read().decode()[:9]
            seen[answer.status, latest[node]] += 1
            connection.close()
        except Exception as error:
            bad.append(f"{step}: {node}: {error!r}")
        time.sleep(0.03)
threads = [threading.Thread(target=ask, args=(node,)) for node in sys.argv[1:]]
[thread.start() for thread in threads]
print("asking", flush=True)
for line in sys.stdin:
    print(latest[line.strip()], flush=True)
over.set()
[thread.join() for thread in threads]
print(json.dumps({"bad": bad, "seen": sorted({text for _, text in seen}), "statuses": sorted({s for s, _ in seen}),
                  "count": seen.total()}))
"""
"""A script that sends requests to every address, each on a new connection, until its stdin is closed.

For each address on its stdin, it prints the latest response.
"""


def _address(node: str, port: int) -> str:
    return f"10.78.0.{node[1:]}:{port}"


class Load:
    """A steady load that the first of the nodes sends to the given ports of all the nodes."""

    def __init__(self, lab: CommandLine, nodes: Sequence[str], ports: Sequence[int] = (8088,)) -> None:
        command = [sys.executable, "-m", "fofoca_cli", "lab", "exec", nodes[0], "--", sys.executable, "-c", LOAD]
        self._process = subprocess.Popen(
            [*command, *(_address(node, port) for node in nodes for port in ports)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=lab.full_environment(),
            start_new_session=True,
        )

    def __enter__(self) -> Load:
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == "asking\n"
        return self

    def __exit__(self, *_: object) -> None:
        stop(self._process)

    def latest_response(self, node: str, port: int = 8088) -> str:
        assert self._process.stdout is not None
        print(_address(node, port), file=self._process.stdin, flush=True)
        return self._process.stdout.readline().strip()

    def stop(self) -> dict[str, Any]:
        out, _ = self._process.communicate("", timeout=60)
        results: dict[str, Any] = json.loads(out)
        return results
