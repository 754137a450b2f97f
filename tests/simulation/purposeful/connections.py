"""Workloads for the routes to services, which must outlast agents and must never lead to another container."""

from __future__ import annotations

from tests.simulation.purposeful.script import Script
from tests.simulation.workload.faults import FROZEN_AGENT, LOST_QUORUM, POWER_CUT

LAST_PORT = 8099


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
        script.sleep(15)
        for name, port in (("blog", 8090), ("wiki", 8092)):
            deploy("bob", name, port + number)
        script.submit("sleep 20", user="bob", on=server, home=server, networking={"publish": [{"port": 80}]})
        script.sleep(40)
        for name in ("blog", "wiki"):
            remove("bob", name)
        script.sleep(15)
    deploy("ana", "last", LAST_PORT)
    script.sleep(5)
