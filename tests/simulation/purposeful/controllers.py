"""Workloads for the controllers of services and schedules."""

from typing import Any

from tests.simulation.purposeful.script import Script, from_now
from tests.simulation.workload.faults import POWER_CUT

SETTLE_S = 35


def rollouts(script: Script) -> None:
    """Update, break, scale and move a service."""
    at_once = script.variant(1, 2)
    script.ha = script.variant(False, True)
    rules = script.variant({}, {"placement": {"per_node": 3}})

    def deploy(release: str, replicas: int, command: str = "serve", **fields: Any) -> None:
        body = script.job(command, env={"RELEASE": release}, replicas=replicas, at_once=at_once, **rules, **fields)
        script.send("PUT /v1/services/{name}", "web", user="ana", body=body)

    def settle() -> None:
        script.sleep(SETTLE_S)
        script.send("GET /v1/services/{name}", "web", user="ana")

    for release in "12":
        deploy(release, 3)
        settle()
    health = {"command": ["true"], "interval_s": 1, "start_period_s": 1}
    deploy("3", 3, script.variant("unhealthy", "exit 3"), life={"health": health})
    settle()
    deploy("4", 3)
    script.sleep(script.rng.uniform(0.5, 1.5))
    for node in script.nodes:
        script.fault("agent crash", node, 2)
    script.sleep(15)
    settle()
    node = script.medium
    if script.variant(True, False):
        script.set("reservation/r", nodes=[node], users=["bob"], start_unix_s=from_now(5), end_unix_s=from_now(900))
    else:
        script.send("POST /v1/nodes/{name}/drain", node, query={"deadline_s": "30"})
    settle()
    deploy("4", 2)
    settle()


def schedules(script: Script) -> None:
    """Run frequent schedules while each node in turn, and therefore each controller, fails."""
    kind, script.ha = script.variant(("partition", False), ("partition", True), (POWER_CUT, False))
    script.copy_image()
    definitions = [("tick", "sleep 0.1", "replace", "requeue")]
    definitions += [(overlap, "sleep 11", overlap, "fail") for overlap in ("skip", "queue", "replace")]
    for name, command, overlap, on_lost in definitions:
        body = script.job(command, name=name, every="8s", overlap=overlap, on_lost=on_lost)
        script.send("PUT /v1/schedules/{name}", name, user="ana", body=body)
    script.sleep(27)
    for name in ("queue", "replace"):
        script.send("POST /v1/schedules/{name}/pause", name, user="ana")
    script.sleep(14)  # Each fault begins just after a run, so that it is detected before the next one.
    for node in script.shuffled(script.nodes)[: 2 if script.ha else 3]:
        script.fault(kind, node, 36 if kind == "partition" else script.choose(1, 20))
        script.sleep(48)
    if kind == POWER_CUT:
        script.fault("blackout", "n1", 0.5)
    script.sleep(40)
    script.send("GET /v1/jobs")
