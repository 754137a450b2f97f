"""The builder with which a purposeful workload writes its plan."""

import random
from typing import Any

from tests.simulation.workload.plan import ADMIN, NOW, OPERATOR, Fault, Machine, Plan, Request, Step

GIB = 1 << 30
LEADER = "n1"
QUEUEING_FIELDS = (
    "hold", "begin_unix_s", "after", "after_any", "unmet", "nice", "account", "partition", "reservation", "exclusive",
    "singleton", "licences", "qos",
)  # fmt: skip


def from_now(seconds: int) -> str:
    return f"{NOW}{seconds}"


class Script:
    """A plan in the making. Its cluster has three unequal nodes, two of them with GPUs."""

    def __init__(self, workload: str, seed: int) -> None:
        self.workload = workload
        self.seed = seed
        self.rng = random.Random(f"{workload} {seed}")
        self.nodes = ["n1", "n2", "n3"]
        self.small, self.medium, self.large = self.rng.sample(self.nodes, 3)
        self.machines = {
            self.small: Machine(2, 8 * GIB, 0, {"rack": "a", "switch": "s1"}),
            self.medium: Machine(4, 8 * GIB, 1, {"rack": "b", "switch": "s2", "ssd": "yes"}),
            self.large: Machine(8, 16 * GIB, 2, {"rack": "a", "switch": "s1", "ssd": "yes"}),
        }
        self.ha = False
        self.sleepers = 0
        self.config: dict[str, Any] = {}
        self._steps: list[Step] = []
        self._pause_s = 0.0
        self.set("ranking/default", share_s=0)

    def add_partitions(self) -> None:
        """Create the partitions `east` and `fast`, which overlap in the large node."""
        self.set("partition/east", constraints=["rack=a"])
        self.set("partition/fast", constraints=["ssd=yes"])

    def allow_qos(self, *names: str) -> None:
        """Give all users a default account that permits these QOS, which must exist."""
        self.set("account/staff", qos=["normal", *names])
        self.set("user/*", account="staff")

    def plan(self) -> Plan:
        self.send("GET /v1/queue")  # This step carries the last pause.
        machines = dict(sorted(self.machines.items()))
        return Plan(
            self.seed,
            machines,
            tuple(self._steps),
            self.ha,
            self.config,
            workload=self.workload,
            sleepers=self.sleepers,
        )

    def variant(self, *choices: Any) -> Any:
        """Return the choices in turn for consecutive seeds, so that a few seeds cover all of them."""
        return choices[self.seed % len(choices)]

    def choose(self, *choices: Any) -> Any:
        return self.rng.choice(choices)

    def shuffled(self, items: list[Any]) -> list[Any]:
        return self.rng.sample(items, len(items))

    def sleep(self, seconds: float) -> None:
        self._pause_s += seconds

    def _take_pause_s(self) -> float:
        pause_s, self._pause_s = self._pause_s, 0.0
        return round(pause_s, 3)

    def send(self, route: str, *arguments: str, user: str = OPERATOR, node: str = "", **fields: Any) -> None:
        """Send a request, by default through a random node. `fields` are those of `Request`."""
        node = node or self.choose(*self.nodes)
        self._steps.append(Request(route, arguments, user=user, node=node, pause_s=self._take_pause_s(), **fields))

    def fault(self, kind: str, node: str, lasts_s: float, after_steps: int = 0) -> None:
        self._steps.append(Fault(kind, (node,), lasts_s, self._take_pause_s(), after_steps))

    def restart_agents(self) -> None:
        for node in self.nodes:
            self.fault("agent crash", node, 1)
        self.sleep(8)

    def set(self, setting: str, **fields: Any) -> None:
        self.send("PUT /v1/settings/{kind}/{name}", *setting.split("/"), body=fields)

    @staticmethod
    def job(command: str, cores: float = 0.1, *, on: str = "", **fields: Any) -> dict[str, Any]:
        """Return a job's body. `on` pins it to a node, and the options of `queueing` need no prefix."""
        body = {"image": "busybox", "argv": command.split(), "cpu_milli": int(1000 * cores)}
        if queueing := {name: fields.pop(name) for name in QUEUEING_FIELDS if name in fields}:
            body["queueing"] = queueing
        if on:
            body["constraints"] = [f"node={on}"]
        return body | fields

    def submit(
        self, command: str, cores: float = 0.1, *, user: str = "ana", home: str = "", forbidden: str = "", **fields: Any
    ) -> str:
        """Submit a job, and return the reference to its ID."""
        reference = f"$id{len(self._steps)}"
        body = self.job(command, cores, **fields)
        self.send("POST /v1/jobs", user=user, node=home, body=body, defines=reference, forbidden=forbidden)
        return reference

    def update(self, job: str, user: str = OPERATOR, forbidden: str = "", **body: Any) -> None:
        self.send("PATCH /v1/jobs/{id}", job, user=user, body=body, forbidden=forbidden)

    def cancel(self, *jobs: str) -> None:
        for job in jobs:
            self.send("DELETE /v1/jobs/{id}", job)

    def explain(self, *jobs: str) -> None:
        for job in jobs:
            self.send("GET /v1/jobs/{id}/explain", job)

    def copy_image(self) -> None:
        """Run a task on every node, so that the image neither attracts nor delays later tasks."""
        for node in self.nodes:
            self.submit("exit 0", on=node, home=node)
        self.sleep(3)

    def wait_until_idle(self) -> None:
        self.send("GET /v1/jobs", user=ADMIN, when_idle=True)
