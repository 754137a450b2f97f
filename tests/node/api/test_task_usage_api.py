"""Tests for the measured use of tasks, which the executing node reports."""

from node.containers.runtime.protocol import Usage
from node.driver.task_history import TaskHistory
from scheduler.model.job import State
from scheduler.queries.views import HeldTask


async def test_usage_comes_from_the_executing_node_and_is_private(cluster):
    async with cluster["n1"].client() as ana, cluster["n1"].client("bob") as bob:
        job = (await ana.post("/v1/jobs", json={"argv": ["true"]})).json()["id"]
        assert (await ana.get(f"/v1/jobs/{job}/usage")).json() == []
        cluster["n1"].jobs.move(job, State.RUNNING, "n2", 1)
        cluster["n2"].jobs.held = [HeldTask(job, 0, 1, "job", "ana", "n1", True, 1.0, 1000, 64)]
        for second in range(3):
            cluster["n2"].usage[f"{job}.0.1"] = Usage(10 + second, second * 250_000_000, 1)
            cluster["n2"].components[TaskHistory].sample(second)
        steps = (await ana.get(f"/v1/jobs/{job}/usage")).json()
        assert [(step["cpu_milli"], step["memory_bytes"]) for step in steps] == [(250, 11), (250, 12)]
        (task,) = (await ana.get("/v1/nodes/n2/tasks")).json()
        assert (task["used_cpu_milli"], task["used_memory_bytes"]) == (250, 12)
        assert (await ana.get(f"/v1/jobs/{job}/usage?task=7")).status_code == 404
        assert (await bob.get(f"/v1/jobs/{job}/usage")).status_code == 404
