"""Tests that task reasons reveal the IDs of other users' jobs only to operators."""

from scheduler.model.condition import Condition, FrozenFor
from scheduler.model.job import State

REASON = "preempted on n1 for job {} (tier 10)"


async def test_pending_reasons_name_only_callers_own_jobs(cluster) -> None:
    node = cluster["n1"]
    async with node.client("ana") as ana, node.client("eve") as eve, node.client("ops", "operator") as ops:
        mine, other = [(await ana.post("/v1/jobs", json={"argv": ["x"]})).json()["id"] for _ in range(2)]
        hers = (await eve.post("/v1/jobs", json={"argv": ["x"]})).json()["id"]
        for cause, expected in ((hers, "preempted on n1 for another job (tier 10)"), (other, REASON.format(other))):
            node.jobs.move(mine, State.RUNNING, "n1", 1, condition=Condition(frozen_for=FrozenFor(cause, 0.0)))
            node.jobs.tasks[mine] = [
                type(task)(**{**{f: getattr(task, f) for f in task.__struct_fields__}, "reason": REASON.format(cause)})
                for task in node.jobs.tasks[mine]
            ]
            [task] = (await ana.get(f"/v1/jobs/{mine}")).json()["tasks"]
            assert (task["reason"], task["frozen_for"]) == (expected, other if cause == other else None)
            [task] = (await ops.get(f"/v1/jobs/{mine}")).json()["tasks"]
            assert (task["reason"], task["frozen_for"]) == (REASON.format(cause), cause)
