"""A workload with jobs of all kinds that run until they are signalled through a file, and that record each start."""

from pathlib import Path
from typing import Any
from uuid import uuid4

from tests.end_to_end.command_line import eventually
from tests.upgrade.mixed_lab import MixedLab

RUN_UNTIL_END_FILE = (
    'echo started; echo >>"$SHARED/$FOFOCA_JOB_ID.$FOFOCA_TASK_INDEX"; '
    'until [ -e "$SHARED/$END" ]; do sleep 0.3; done; echo ended'
)
RUNNING = 8
"""The number of the workload's tasks that can run at once."""
LICENCE = {"licences": {"matlab": 1}}
FINAL = ("succeeded", "failed", "cancelled", "lost")


class Workload:
    """The jobs of the user `ana`, submitted through all nodes."""

    def __init__(self, lab: MixedLab) -> None:
        self._lab = lab
        self._shared = Path(lab.node("n1").data).with_name("homes") / "ana"
        self._end = self._shared / f"end-{uuid4().hex}"
        self.jobs: dict[str, int] = {}
        self.before: dict[str, list[dict[str, Any]]] = {}

    def submit(self) -> None:
        """Submit the jobs and wait until all runnable tasks are running."""
        self._shared.mkdir(parents=True, exist_ok=True)
        self._submit("batch", "n1", on="n2", queueing=LICENCE)
        self._submit("service", "n2", on="n3", kind="service", life={"restart": "on-failure"})
        self._submit("single", "n3", on="n1", on_lost="single")
        self._submit("array", "n1", array="0-3%2")
        self._submit("gang", "n2", gang={"nodes": 3, "tasks_per_node": 1}, cpu_milli=200)
        self._submit("dependent", "n3", queueing={"after": [{"kind": "afterok", "job": self.jobs["batch"]}]})
        self._submit("held", "n1", queueing={"hold": True, "partition": "day", "account": "physics"})
        try:
            eventually("all that can run runs", lambda: len(self.starts()) == RUNNING)
        except AssertionError:
            message = f"only {sorted(self.starts())} run: {self._waiting()}"
            for job in self.jobs.values():  # otherwise a rerun would have no capacity
                self._lab.client("n1", self._lab.ana).delete(f"/v1/jobs/{job}")
            raise AssertionError(message) from None
        self._submit("waiting", "n1", queueing=LICENCE)
        self._submit(
            "waiting-gang", "n2", gang={"nodes": 2}, queueing={"after": [{"kind": "afterok", "job": self.jobs["gang"]}]}
        )
        # A task creates its file before its home node receives the report of its start and its addresses.
        eventually("the home nodes report all starts", lambda: self._reported_starts() == RUNNING)
        self.before = self.tasks("n1")

    def _reported_starts(self) -> int:
        tasks = [task for tasks in self.tasks("n1").values() for task in tasks]
        return sum(task["state"] == "running" and bool(task["addresses"]) for task in tasks)

    def _submit(self, name: str, home: str, on: str = "", **fields: Any) -> None:
        volume = {"name": "homes", "folder": self._shared.name, "target": str(self._shared)}
        self.jobs[name] = self._lab.submit(
            home,
            name=name,
            argv=["sh", "-c", RUN_UNTIL_END_FILE],
            env={"SHARED": str(self._shared), "END": self._end.name},
            constraints=[f"node={on}"] if on else [],
            files={"volumes": [volume] if self._lab.in_containers else []},
            **fields,
        )

    def _waiting(self) -> dict[str, Any]:
        """Return the queue, and the explanation for each job that has not started."""
        client = self._lab.client("n1", self._lab.ana)
        jobs = {name: job for name, job in self.jobs.items() if not list(self._shared.glob(f"{job}.*"))}
        explanations = {name: client.get(f"/v1/jobs/{job}/explain").json()["summary"] for name, job in jobs.items()}
        return {"queue": self._lab.client("n1").get("/v1/queue").json(), **explanations}

    def tasks(self, via_node: str) -> dict[str, list[dict[str, Any]]]:
        """Return the fields that stay constant for an undisturbed task, as a node reports them."""
        stable_fields = ("index", "state", "node", "attempt", "addresses")
        tasks_by_job = {name: self._lab.job(via_node, job)["tasks"] for name, job in self.jobs.items()}
        return {
            name: [{key: task[key] for key in stable_fields} for task in tasks] for name, tasks in tasks_by_job.items()
        }

    def starts(self) -> dict[str, int]:
        """Return the number of starts of each started task, by JOB.INDEX."""
        paths = [path for job in self.jobs.values() for path in self._shared.glob(f"{job}.*")]
        return {path.name: path.read_text().count("\n") for path in paths}

    def end(self) -> dict[str, str]:
        """Let all jobs exit normally, and return their final states."""
        self._end.touch()
        self._lab.client("n3", self._lab.ana).post(f"/v1/jobs/{self.jobs['held']}/release", {})

        def states() -> dict[str, str]:
            return {name: self._lab.job("n2", job)["state"] for name, job in self.jobs.items()}

        eventually("all jobs end", lambda: all(state in FINAL for state in states().values()))
        return states()
