"""Workloads for preemption and worker pools."""

from typing import Any

from tests.simulation.purposeful.script import GIB, Script

RUN_MIN_S = 4
TIMES_MAX = 2


def _conflict(
    script: Script,
    victims: list[dict[str, Any]],
    urgent: dict[str, Any],
    wait_s: float = 9,
    fresh: dict[str, Any] | None = None,
) -> None:
    """Start some tasks, and submit an urgent job once they may be preempted. A `fresh` task starts just before it."""
    jobs = []
    for options in victims:
        jobs.append(script.submit(**{"command": "serve", "cores": 2, "user": "bob"} | options))
        script.sleep(0.6)
    script.sleep(RUN_MIN_S + 2)
    if fresh is not None:
        jobs.append(script.submit("serve", 2, user="bob", **fresh))
        script.sleep(0.6)
    jobs.append(script.submit(**{"command": "sleep 1", "cores": 2, "partition": "high"} | urgent))
    script.sleep(wait_s)
    script.cancel(*reversed(jobs))
    script.sleep(1 + victims[0].get("stop_grace_s", 0))


def _repeated_preemptions(script: Script, count: int) -> None:
    """Preempt one task as early and as often as possible, while a younger job of its tier waits."""
    node = script.small
    jobs = [script.submit("traps TERM 0", 2, on=node, user="bob", attempts_max=1)]
    script.sleep(1)
    jobs.append(script.submit("serve", 2, on=node, user="bob"))
    for number in range(count):
        if number == TIMES_MAX:
            script.restart_agents()
        jobs.append(script.submit("sleep 3", 2, on=node, partition="high"))
        script.sleep(15)
    script.cancel(*reversed(jobs))
    script.wait_until_idle()


def preemption(script: Script) -> None:
    """Bring about each rule of preemption in an episode of its own."""
    small, medium, large = ({"on": node} for node in (script.small, script.medium, script.large))
    script.set("partition/middle", tier=1)
    script.set("partition/high", tier=2)
    script.set("partition/safe", preemptible=False)
    script.set("licence/solver", count=1)
    script.copy_image()
    script.set("preemption/default", run_min_s=RUN_MIN_S)
    _conflict(script, [small], small, 3)
    mode = script.variant("requeue", "freeze")
    script.set("preemption/default", mode=mode, run_min_s=RUN_MIN_S, patience_s=8, times_max=TIMES_MAX, grace_s=3)
    _repeated_preemptions(script, 3 if mode == "requeue" else 2)  # `times_max` does not limit freezes.
    middle = {"partition": "middle"}
    safe = {"partition": "safe"}
    licensed = {"licences": {"solver": 1}}
    gang = {"gang": {"nodes": 2}, "constraints": ["ssd=yes"], "cores": 4}
    episodes = [
        ([large, large, large | middle, large | safe], large),
        ([large, large | {"cores": 4}, large | {"cores": 1}, large | middle | {"cores": 1}], large | {"cores": 4}),
        ([small | middle], small | middle | {"user": "ops", "priority": 9}),
        ([medium, medium | middle], medium | middle | {"cores": 4}),
        ([small | middle, medium | middle | {"cores": 4}, large | {"cores": 8}], {}),
        ([small, medium | {"cores": 3}, large | {"cores": 8}], {}),
        ([small | {"time_limit_s": 12}], small),
        ([small | {"time_limit_s": 40}], small),
        ([small | {"on_lost": script.variant("fail", "single")}], small),
        ([small | licensed], small | licensed),
        ([medium | {"cores": 1}, medium | {"cores": 1}, medium | middle], medium | middle),
        ([gang], medium),
        ([medium | {"cores": 4}, large | safe | {"cores": 8}], gang),
        ([medium | {"cores": 4}, large | {"cores": 8}], gang),
        ([small | {"memory_bytes": 6 * GIB}], small | {"memory_bytes": 6 * GIB}),
    ]
    if mode == "requeue":
        episodes += [([small | {"command": "stubborn", "stop_grace_s": grace_s}], small) for grace_s in (1, 5)]
    else:
        episodes += [([small | {"exclusive": True}], small)]
        unfreezable = [{"kind": "service"}, {"on_lost": "single"}, {"time_limit_s": 60}]
        episodes += [([large, *(large | options for options in unfreezable)], large)]
    for victims, urgent in script.shuffled(episodes):
        _conflict(script, victims, urgent)
    _conflict(script, [medium], medium, fresh=medium)
    _conflict(script, [medium | middle, large | safe | {"cores": 8}], {"constraints": ["ssd=yes"]}, fresh=medium)
    blocked = [script.submit("serve", 2, on=script.small, partition="safe")]
    script.sleep(1)
    blocked.append(script.submit("sleep 1", 2, on=script.small, partition="high"))
    _conflict(script, [medium, medium], medium)
    script.cancel(*reversed(blocked))
    script.set("qos/guest")
    script.set("qos/owner", preempts=["guest"])
    script.allow_qos("guest", "owner")
    _conflict(script, [medium | {"qos": "guest"}, medium], medium | {"partition": "", "qos": "owner"})


def workers(script: Script) -> None:
    """Fill a node with pool workers, and submit jobs to which they must not yield, and then one to which one must."""
    node = script.medium
    worker = {"on": node, "queueing": {"worker_pool": "pool"}}
    for _ in range(4):
        script.submit("traps WINCH 0", 1, **worker)
    script.sleep(2)
    jobs = [script.submit("sleep 1", 1, on=node, nice=5), script.submit("traps WINCH 0", 1, **worker)]
    script.sleep(15)
    script.cancel(*jobs)
    script.submit("sleep 15", script.choose(1, 2), on=node, user="bob", name="urgent")
    script.sleep(12)
    script.send("POST /v1/nodes/{name}/cordon", node)
    script.sleep(12)
