"""A workload whose jobs and services need sleeping hosts."""

from tests.simulation.purposeful.script import GIB, Script


def sleeping(script: Script) -> None:
    """Fill the awake hosts and queue a backlog for one of them. Later work fits only on the sleeping hosts."""
    script.sleepers = 3
    script.send("PUT /v1/services/{name}", "web", user="ana", body=script.job("serve", on=script.small))
    script.sleep(2)
    for node, machine in script.machines.items():
        script.submit("sleep 60", machine.cpus - 0.6, on=node, time_limit_s=3600)
    for number in range(3):
        script.submit("exit 0", 2, user="bob", on=script.large, time_limit_s=60, memory_bytes=GIB + (number << 20))
    for _ in range(2):
        script.sleep(script.rng.uniform(0, 3))
        script.submit("sleep 45", script.choose(2.5, 3), time_limit_s=3600)
    script.sleep(65)
