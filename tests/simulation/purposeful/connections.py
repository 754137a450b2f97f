"""Workloads for the routes to services, which must outlast agents and must never lead to another container."""

from typing import Any

from tests.simulation.purposeful.script import Script
from tests.simulation.workload.faults import FROZEN_AGENT, LOST_QUORUM, POWER_CUT

LAST_PORT = 8099
PROVED_COMMAND = "serve proved"


def connections(script: Script) -> None:
    """Interrupt the agent of a service's only instance, and meanwhile restart a client's agent and start a client."""
    script.ha = script.variant(True, False)
    server, client, bystander = script.shuffled(script.nodes)
    services = {"db": script.job("serve", on=server), "web": script.job("serve", replicas=2)}
    for name, body in services.items():
        script.send("PUT /v1/services/{name}", name, user="ana", body=body)
    for node in script.nodes:
        script.submit("sleep 900", on=node, home=node)
    script.sleep(15)
    for kind in (script.variant("agent stop", "agent crash"), FROZEN_AGENT):
        script.fault(kind, server, 90)
        script.sleep(5)
        script.fault("agent crash", client, 2)
        script.sleep(70)
        script.submit("sleep 3", on=client, home=client, name="newcomer")
        script.sleep(40)
    if script.ha:
        script.fault(LOST_QUORUM, server, 40)
        script.submit("exit 0", home=bystander)  # Its commit stays pending.
        script.sleep(60)
    script.restart_agents()
    script.sleep(15)


def backends(script: Script) -> None:
    """Free an instance's address and host port while a node still routes to them, and offer them to another user."""
    script.config["network.mode"] = script.variant("nat", "routed")
    script.config["network.picked_ports"] = "20000-20002"
    server, silent, _ = script.shuffled(script.nodes)

    def deploy(user: str, name: str, port: int) -> None:
        body = script.job("serve", on=server, networking={"publish": [{"host_port": port, "port": 80}]})
        script.send("PUT /v1/services/{name}", name, user=user, node=server, body=body)
        script.sleep(6)

    def remove(user: str, name: str) -> None:
        script.send("DELETE /v1/services/{name}", name, user=user, node=server)

    for number, kind in enumerate(script.shuffled([script.choose("agent stop", "agent crash"), "partition"])):
        deploy("ana", "shop", 8080 + number)
        script.fault(kind, silent, 90)
        script.sleep(25)
        remove("ana", "shop")
        script.sleep(25)
        script.fault(POWER_CUT, server, 1)
        script.sleep(22)  # With HA, the agent's start includes an election and a timeout on the silent member.
        for name, port in (("blog", 8090), ("wiki", 8092)):
            deploy("bob", name, port + number)
        script.submit("sleep 20", user="bob", on=server, home=server, networking={"publish": [{"port": 80}]})
        script.sleep(40)
        for name in ("blog", "wiki"):
            remove("bob", name)
        script.sleep(15)
    deploy("ana", "last", LAST_PORT)
    script.sleep(5)


def traffic(script: Script) -> None:
    """Run every routine operation on services with published ports, and deploy releases that crash."""
    script.config["network.mode"] = script.variant("routed", "nat")
    script.ha = script.variant(False, False, True)
    *servers, silent = script.shuffled(script.nodes)

    def deploy(name: str, command: str, wait_s: float, **fields: Any) -> None:
        body = script.job(command, constraints=[f"node!={silent}"], **fields)
        script.send("PUT /v1/services/{name}", name, user="ana", node=script.choose(*servers), body=body)
        script.sleep(wait_s)

    def deploy_web(command: str, check: str = "true", start_s: float = 1) -> None:
        health = {"command": [check], "interval_s": 1, "start_period_s": start_s, "unhealthy": "report"}
        deploy("web", command, 20, replicas=2, life={"health": health}, networking=_publishing(8088))

    volume = {"name": "own", "folder": "data", "target": "/data"}
    deploy("db", "serve", 0, files={"volumes": [volume]}, networking=_publishing(8054))
    deploy("worker", PROVED_COMMAND, 0)
    deploy_web("serve 1", check="false")
    script.send("PATCH /v1/volumes/{name}/backups", "data", user="ana", body={"every_s": 30})
    deploy_web("unhealthy 2", start_s=600)
    deploy_web("serve 3")
    for run_s in (8, 9, 10):
        deploy("worker", f"sleep {run_s}", 15)
    deploy("worker", "sleep 20", 40, deploy={"monitor_s": 30})
    script.fault(script.variant("agent stop", "agent crash"), silent, 70)
    script.sleep(25)
    deploy_web("serve 4")
    script.sleep(50)


def _publishing(host_port: int) -> dict[str, Any]:
    return {"publish": [{"host_port": host_port, "port": 80}]}


def yielding(script: Script) -> None:
    """Let a service without a memory request outgrow its default on a node that batch tasks have filled."""
    script.config["resources.overcommit_memory"] = script.variant(1.0, 2.0)
    script.submit("hog 900", on=script.medium, array="1-3", memory_bytes=2300 << 20)
    script.sleep(25)
    body = script.job("hog", on=script.medium, limit={"memory_bytes": 2 << 30})
    script.send("PUT /v1/services/{name}", "db", user="ana", body=body)
    script.sleep(40)
