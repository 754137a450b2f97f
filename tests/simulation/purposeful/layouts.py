"""A workload of gangs whose layouts the scheduler chooses."""

from tests.simulation.purposeful.script import LEADER, Script
from tests.simulation.workload.faults import POWER_CUT


def layouts(script: Script) -> None:
    """Let flexible gangs and arrays of gangs compete for partly used nodes, with and without a fault."""
    kind, lasts_s, script.ha = script.variant(
        (POWER_CUT, 45, True),
        (None, 0, False),
        ("agent crash", 2, False),
        ("partition", 45, False),
        ("partition", 45, True),
        ("blackout", 4, False),
    )
    one_core = {"cpu_milli": 1000}
    gangs = [
        {"nodes": 2},
        {"nodes": 2, "tasks": 5},
        {"nodes_max": 3, "tasks": script.choose(7, 9, 13), "per_task": one_core},
        {"nodes_max": 3, "tasks": 5, "tasks_per_node_max": 2, "per_task": one_core},
        {"nodes_max": 3, "tasks": 4, "including": [script.small]},
        {"nodes_max": 3, "tasks": 9, "within": "rack", "per_task": one_core},
        {"nodes_max": 3, "tasks_per_node": 2, "prefer_most_nodes": True},
        {"nodes_max": 2, "gpus": 3, "tasks_per_gpu": 2, "per_task": one_core},
    ]
    script.copy_image()
    script.submit("sleep 12", script.choose(3, 5), on=script.large)
    script.submit("sleep 30", home=LEADER, array="0-2%2", gang={"nodes_max": 3, "prefer_most_nodes": True})
    for position, gang in enumerate(script.shuffled(gangs)):
        array = {"array": "1-2"} if position % 2 else {}
        script.submit(script.choose("sleep 2", "sleep 4"), 1, gang=gang, time_limit_s=20, **array)
    script.sleep(script.rng.uniform(1, 6))
    if kind is not None:
        script.fault(kind, LEADER, lasts_s)
        script.sleep(lasts_s + 10)
    script.wait_until_idle()
