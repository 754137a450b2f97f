"""A workload in which only agents and etcd fail, so that every connection must keep working."""

from __future__ import annotations

from tests.simulation.purposeful.script import Script
from tests.simulation.workload.faults import FROZEN_AGENT, LOST_QUORUM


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
