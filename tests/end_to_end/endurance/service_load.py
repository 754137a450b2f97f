"""Roll out services and wake sites during the run, and check that they are healthy at the end.

Services are changed through nodes of the current version. A change is a new version, a different replica count, or a
broken version that must be rolled back. Sites are requested at all gateways, whichever release these run.
"""

import json
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from tests.end_to_end import gateway_client
from tests.end_to_end.command_line import eventually, stop
from tests.end_to_end.endurance.load import REFUSED, Load
from tests.upgrade.mixed_lab import MixedLab

SERVICES = ("web", "worker")
SITES = ("b:u:endure1:1", "b:u:endure2:1")
EVERY_S = 8.0
SETTLE_TIMEOUT_S = 180.0
REPLICAS_MAX = 3
SERVE = "mkdir /tmp/www; hostname >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www"
BROKEN = "echo this version cannot run; exit 3"


class ServiceLoad:
    """The services and sites of one lab. Like the jobs, the services belong to Ana."""

    def __init__(self, lab: MixedLab, load: Load, rng: random.Random) -> None:
        self._lab = lab
        self._load = load
        self._rng = rng
        self._accepted: set[str] = set()
        self._next_s = 0.0
        self._visitor: subprocess.Popen[str] | None = None
        """Requests a site in the background, because gateways hold requests while a node is unreachable."""
        self.counts: Counter[str] = Counter()

    def __str__(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in sorted(self.counts.items())) or "no service yet"

    def warm_up(self) -> None:
        """Deploy and remove a service and the sites, so that all resources that are created only once exist."""
        self._deploy("web", replicas=REPLICAS_MAX)
        eventually("the service stands", lambda: self._is_healthy("web"), SETTLE_TIMEOUT_S)
        for site in SITES:
            eventually("the site answers", lambda: self._visit(site) == {"200"}, SETTLE_TIMEOUT_S)  # noqa: B023
        self._remove()

    def step(self, now: float) -> None:
        """Occasionally change a service or visit a site."""
        if self._visitor is not None and self._visitor.poll() is not None:
            out, _ = self._visitor.communicate()
            self.counts["visits" if _statuses(out) == {"200"} else "visits in vain"] += 1
            self._visitor = None
        if now < self._next_s:
            return
        self._next_s = now + self._rng.expovariate(1 / EVERY_S)
        if self._visitor is None and self._rng.random() < 0.4:
            self._visitor = self._lab.fofoca.start(*self._visit_command(self._rng.choice(SITES)))
            return
        replicas = self._rng.randint(1, REPLICAS_MAX)
        broken = self._rng.random() < 0.2
        accepted = self._deploy(self._rng.choice(SERVICES), replicas, BROKEN if broken else SERVE)
        self.counts["versions" if accepted else "versions not taken"] += 1

    def differences(self) -> Iterator[str]:
        """After all faults are repaired, check that each accepted service exists and can roll out, and that each site
        responds.

        Then remove all services and sites.
        """
        if self._visitor is not None:
            stop(self._visitor)
        for name in sorted(self._accepted):
            if (response := self._request("GET", name))[0] >= REFUSED:
                yield f"lost: service {name}: {response}"
            eventually(f"{name} is taken", lambda: self._deploy(name, REPLICAS_MAX), SETTLE_TIMEOUT_S)  # noqa: B023
            if not _becomes_true(lambda: self._is_healthy(name)):  # noqa: B023
                yield f"lost: service {name} does not stand: {self._request('GET', name)}"
        for site in SITES:
            if not _becomes_true(lambda: self._visit(site) == {"200"}):  # noqa: B023
                yield f"lost: site {site} answers {self._visit(site)}"
        self._remove()

    def _deploy(self, name: str, replicas: int, line: str = SERVE) -> bool:
        """Deploy a new version of the service, and return whether it was accepted."""
        body = {
            "argv": ["sh", "-c", line],
            "env": {"VERSION": f"{self._rng.getrandbits(32):x}"},
            "image": "busybox",
            "cpu_milli": 20,
            "memory_bytes": 16 << 20,
            "replicas": replicas,
            "life": {"health": {"tcp": 8080, "interval_s": 1.0, "start_period_s": 5.0}} if line == SERVE else {},
        }
        status, response = self._request("PUT", name, body)
        if status >= REFUSED:
            self._load.refused[str(response.get("detail") or response)] += 1
        elif status:
            self._accepted.add(name)
        return 0 < status < REFUSED

    def _is_healthy(self, name: str) -> bool:
        status, service = self._request("GET", name)
        instances = service.get("instances", [])
        same = all(instance["ready"] and instance["version"] == service["version"] for instance in instances)
        return status < REFUSED and service.get("state") == "healthy" and same and len(instances) == service["replicas"]

    def _request(self, method: str, name: str, body: Any = None) -> tuple[int, Any]:
        node = self._rng.choice(sorted(self._lab.present))
        return self._load.request(node, method, f"/v1/services/{name}?owner=ana", body)

    def _visit(self, site: str) -> set[str]:
        """Request the site at all gateways and return the set of statuses, however long that takes."""
        return _statuses(self._lab.fofoca(*self._visit_command(site)).out)

    def _visit_command(self, site: str) -> tuple[object, ...]:
        """Return the command that requests a site at all gateways."""
        gateways = [f"{node.host}:{node.door_port}" for node in map(self._lab.node, self._lab.nodes)]
        client = (sys.executable, gateway_client.__file__, "many", len(gateways), site, *gateways)
        return ("lab", "exec", min(self._lab.present), "--", *client)

    def _remove(self) -> None:
        for name in SERVICES:
            self._request("DELETE", name)
        for site in SITES:
            self._load.request(min(self._lab.present), "DELETE", f"/v1/sites/{site}")


def _statuses(responses: str) -> set[str]:
    with suppress(ValueError):
        return {response.split()[0] for response in json.loads(responses)}
    return set()


def _becomes_true(condition: Any) -> bool:
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(1.0)
    return True
