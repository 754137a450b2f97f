"""A workload that puts each rule of the queue under pressure after an agent has lost its memory."""

from tests.simulation.purposeful.script import LEADER, Script, from_now

HOME = "n2"


def _limited_jobs(script: Script, home: str, command: str) -> None:
    script.submit(command, user="bob", home=home, array="0-2")
    script.submit(command, user="eve", home=home, licences={"solver": 1})


def recovery(script: Script) -> None:
    """Build up state, restart the home node, the leader or all agents, and submit jobs that the state must block."""
    small = script.small
    medium = script.medium
    large = script.large
    script.set("user/bob", resources_max={"cpu": 0.2})
    script.set("user/ivo", minutes_max={"cpu": 0.25}, budget_decays=False)
    script.set("licence/solver", count=2)
    script.set("partition/tiny", constraints=[f"node={small}"])
    script.copy_image()
    script.submit("sleep 8", 1, user="ivo", home=HOME, time_limit_s=10)
    script.fault("slow network", LEADER, 0.5)
    for home in (*script.nodes, HOME, HOME):
        _limited_jobs(script, home, "sleep 1")
    script.wait_until_idle()

    script.send("POST /v1/nodes/{name}/cordon", small)
    script.set("reservation/r", nodes=[medium], users=["joy"], start_unix_s=from_now(5000), end_unix_s=from_now(6000))
    script.sleep(1)
    script.submit("sleep 34", user="eve", home=HOME, on=medium, licences={"solver": 1})
    script.submit("sleep 30", home=HOME, on=medium, name="unique")
    script.submit("sleep 12", home=HOME, on=medium, array="0-2%1")
    failed = script.submit("exit 3", home=HOME, on=medium)
    held = script.submit("sleep 1", home=HOME, begin_unix_s=from_now(10))
    script.send("POST /v1/jobs/{id}/hold", held)
    script.submit("sleep 36", 5, home=HOME, on=large, time_limit_s=40)
    script.sleep(1)
    script.submit("sleep 1", 8, home=HOME, time_limit_s=10)
    script.sleep(3)
    for node in script.variant([HOME], [LEADER], script.nodes):
        script.fault("agent crash", node, 1)
    script.sleep(19)

    for home in (HOME, HOME, "n3"):
        _limited_jobs(script, home, "sleep 3")
    script.submit("sleep 1", 1, user="ivo", time_limit_s=10)
    script.submit("sleep 1", partition="tiny")
    script.submit("sleep 1", on=medium, time_limit_s=5500)
    script.submit("sleep 1", name="unique", singleton=True)
    for kind in ("afterok", "afternotok"):
        script.submit("sleep 1", after=[{"kind": kind, "job": failed}])
    script.send("POST /v1/jobs/{id}/release", held, user="ana", forbidden="an operator's hold survives a restart")
    for limit_s in (25, 5):
        script.submit("sleep 2", 1, on=large, time_limit_s=limit_s)
    script.wait_until_idle()
