"""Imitate a firewall reload by running `nft flush ruleset` in a lab node's network namespace.

The agent must restore its rules within seconds, and no task may lose its attempt as a result.
"""

import json
import time
from collections import Counter
from collections.abc import Iterator

from tests.end_to_end.endurance.load import OK, Load
from tests.upgrade.mixed_lab import MixedLab

RESTORE_TIMEOUT_S = 10.0
STEADY = ("batch", "talking", "array", "service", "published")
"""The kinds of jobs whose attempts stop only by finishing or through a fault."""
Rules = Counter[str]
Attempts = dict[tuple[int, int], int]


class Firewall:
    """Flushes one node's firewall and checks that the node recovers."""

    def __init__(self, lab: MixedLab, load: Load, node: str) -> None:
        self._lab = lab
        self._load = load
        self._node = node
        self._rules = self._base_chain_rules()
        self._attempts = self._running()
        self._flushed_s = time.monotonic()
        lab.fofoca.ok("lab", "exec", node, "--", "nft", "flush", "ruleset")

    def differences(self, *, alone: bool, recently_disturbed: bool) -> Iterator[str]:
        """Yield a line for each lost attempt, and for any rules that are still missing ten seconds after the flush.

        `alone` means that no other fault occurred in the meantime. `recently_disturbed` means that a fault had just
        ended, so home nodes may still have been about to declare the node failed.
        """
        while missing := self._rules - self._base_chain_rules():
            if time.monotonic() > self._flushed_s + RESTORE_TIMEOUT_S:
                yield f"rules of {self._node} are not back within {RESTORE_TIMEOUT_S:g} s: {', '.join(sorted(missing))}"
                break
            time.sleep(0.5)
        for (job, index), attempt in self._attempts.items() if alone else ():
            status, document = self._load.request(self._node, "GET", f"/v1/jobs/{job}?tasks={index}")
            now = next((task for task in document.get("tasks", ()) if task["index"] == index), None)
            if status == OK and now is not None and now["attempt"] > attempt:
                reason = next(
                    (previous["reason"] for previous in now["previous"] if previous["attempt"] == attempt), ""
                )
                # by reservations.py, which runs on its own schedule
                reserved = reason.startswith(f"{self._node} is reserved")
                if not reserved and not (recently_disturbed and reason == f"node {self._node} failed"):
                    yield f"task {job}.{index} of {self._node} lost attempt {attempt} by a flush of rules: {reason}"

    def _base_chain_rules(self) -> Rules:
        """Count the rules of each base chain, which is a chain with a hook."""
        listed = self._lab.fofoca("lab", "exec", self._node, "--", "nft", "-j", "list", "ruleset")
        entries = json.loads(listed.out)["nftables"] if listed.code == 0 else []
        chains = [entry["chain"] for entry in entries if "hook" in entry.get("chain", ())]
        rules = Counter(_chain_key(entry["rule"], "chain") for entry in entries if "rule" in entry)
        return Counter(
            {chain_key: max(1, rules[chain_key]) for chain_key in (_chain_key(chain, "name") for chain in chains)}
        )

    def _running(self) -> Attempts:
        status, jobs = self._load.request(self._node, "GET", "/v1/jobs?state=running&tasks=live")
        return {
            (job["id"], task["index"]): task["attempt"]
            for job in (jobs if status == OK else ())
            if job["name"] in STEADY
            for task in job["listed"]
            if task["node"] == self._node and task["state"] == "running"
        }


def _chain_key(entry: dict[str, str], name: str) -> str:
    return f"{entry['family']} {entry['table']} {entry[name]}"
