"""Change cluster objects through all nodes during the faults, and compare them with the clients' own record.

After a success, an object must have the new value. After a refusal, it must have the old one. After an unknown outcome
or no response, it can have either. Usage totals must cover every task that is known to have succeeded, and never drop.
"""

import base64
import random
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

from node.security.tokens import id_of
from tests.end_to_end.endurance.load import OK, REFUSED, Load
from tests.upgrade.mixed_lab import MixedLab

EVERY_S = 4.0
NAMES = 4
"""The number of objects of each kind. It is small, so that changes through different nodes meet."""
UNKNOWN = (0, 502, 504)
"""The statuses that leave the outcome open: no response, no response from a controller, and `outcome-unknown`."""
SETTLE_TIMEOUT_S = 60.0
USAGE = "/v1/usage?first=2000-01-01&last=2100-01-01"
COUNTERS = ("attempts", "succeeded", "core_ms")


class StateLoad:
    """The objects of one lab. It does nothing unless it is `enabled`."""

    def __init__(self, lab: MixedLab, load: Load, rng: random.Random, *, enabled: bool) -> None:
        self._lab = lab
        self._load = load
        self._rng = rng
        self._enabled = enabled
        self._possible: defaultdict[tuple[str, str], set[Any]] = defaultdict(lambda: {None})
        """The values that each object can have, by kind and name. None means that it does not exist."""
        self._tokens: dict[str, str] = {}
        self._usage: Counter[str] = Counter()
        """The highest totals that any node has reported."""
        self._next_s = 0.0
        self._counts: Counter[str] = Counter()
        self._differences: dict[str, None] = {}

    def __str__(self) -> str:
        return "changes: " + (", ".join(f"{count} {name}" for name, count in sorted(self._counts.items())) or "none")

    def step(self, now: float) -> None:
        if not self._enabled or now < self._next_s:
            return
        self._next_s = now + self._rng.expovariate(1 / EVERY_S)
        node = self._rng.choice(self._lab.nodes)
        name = f"state{self._rng.randrange(NAMES)}"
        changes = self._change_setting, self._change_secret, self._change_service, self._suspend, self._revoke
        self._rng.choice(changes)(node, name)
        self._usage |= self._usage_at(node)

    def before_key_removal(self) -> None:
        """Check the revocations now, because the removal of their key makes all tokens invalid."""
        self._compare([key for key in self._possible if key[0] == "token"])
        for id_ in self._tokens:
            self._possible.pop(("token", id_))
        self._tokens.clear()

    def differences(self) -> Iterator[str]:
        """After the faults are repaired and the jobs have finished, compare what every node reports with the record."""
        if not self._enabled:
            return
        self._compare(list(self._possible))
        yield from self._differences
        paths = (path for directory in self._load.log_dirs for path in directory.iterdir())
        # A task can also be lost after its last line, so only its home node knows that it succeeded.
        jobs = (self._load.request("n2", "GET", f"/v1/jobs/{job}")[1] for job in {path.stem for path in paths})
        succeeded = sum(task["state"] == "succeeded" for job in jobs for task in job.get("tasks", ()))
        for node in self._lab.nodes:
            if missing := (self._usage | Counter(succeeded=succeeded)) - self._usage_at(node):
                yield f"lost: the usage that {node} reports lacks {dict(missing)}"

    # --- Changes

    def _change(self, key: tuple[str, str], value: Any, node: str, method: str, path: str, body: Any = None) -> None:
        status, response = self._load.request(node, method, path, body, as_admin=True)
        if status in UNKNOWN:
            self._possible[key].add(value)
        elif status < REFUSED:
            self._possible[key] = {value}
        elif status == 500:
            self._differences[f"wrong: {method} {path} at {node}: {response}"] = None
        self._counts["unknown" if status in UNKNOWN else "acknowledged" if status < REFUSED else "refused"] += 1

    def _put_or_delete(self, key: tuple[str, str], value: Any, node: str, path: str, body: Any) -> None:
        if self._rng.random() < 0.3:
            self._change(key, None, node, "DELETE", path.removesuffix("&replace=yes"))
        else:
            self._change(key, value, node, "PUT", path, body)

    def _change_setting(self, node: str, name: str) -> None:
        count = self._rng.randrange(1, 1 << 20)
        self._put_or_delete(("setting", name), count, node, f"/v1/settings/licence/{name}", {"count": count})

    def _change_secret(self, node: str, name: str) -> None:
        body = {"content": base64.b64encode(self._rng.randbytes(16)).decode()}
        self._put_or_delete(("secret", name), True, node, f"/v1/secrets/{name}?owner=ana&replace=yes", body)

    def _change_service(self, node: str, name: str) -> None:
        """Change a service without instances, so that no rollback changes it too."""
        word = f"{self._rng.getrandbits(32):x}"
        body = {"argv": ["echo", word], "image": "busybox", "cpu_milli": 20, "memory_bytes": 16 << 20, "replicas": 0}
        self._put_or_delete(("service", name), word, node, f"/v1/services/{name}?owner=ana", body)

    def _suspend(self, node: str, name: str) -> None:
        action = self._rng.choice(("suspend", "resume"))
        self._change(("suspension", name), action == "suspend" or None, node, "POST", f"/v1/users/{name}/{action}")

    def _revoke(self, node: str, _name: str) -> None:
        token = self._lab.fofoca.ok("token", "create", "--user", "carla").out.strip()
        self._tokens[id_ := id_of(token)] = token
        self._possible["token", id_] = {None}
        self._change(("token", id_), True, node, "DELETE", f"/v1/tokens/{id_}")

    # --- Observations

    def _compare(self, keys: list[tuple[str, str]]) -> None:
        deadline = time.monotonic() + SETTLE_TIMEOUT_S
        for key in keys:
            while True:
                seen = {node: self._observe(node, *key) for node in self._lab.nodes}
                if len(values := set(seen.values())) == 1 and values <= self._possible[key]:
                    break
                if time.monotonic() > deadline:
                    self._differences[f"lost: the {' '.join(key)} should be in {self._possible[key]}: {seen}"] = None
                    break
                time.sleep(1.0)

    def _observe(self, node: str, kind: str, name: str) -> Any:
        if kind == "token":
            return self._load.request_bytes(node, "GET", "/v1/version", token=self._tokens[name])[0] == 401 or None
        paths = {"setting": "settings", "secret": "secrets", "service": "services", "suspension": "suspensions"}
        status, listed = self._load.request(node, "GET", f"/v1/{paths[kind]}")
        if status != OK:
            return f"status {status}"
        document = next((document for document in listed if document["name"] == name), None)
        if document is not None and kind == "service":
            return document["command"][-1]
        return document and document.get("count", True)

    def _usage_at(self, node: str) -> Counter[str]:
        status, rows = self._load.request(node, "GET", USAGE)
        return Counter({name: sum(row.get(name, 0) for row in rows) for name in COUNTERS if status == OK})
