"""Place the tasks of a replay with the agents' own search and policies."""

from collections.abc import Sequence

from scheduler.model.config import SchedulerConfig
from scheduler.model.gpu_table import GpuChoice, GpuTable
from scheduler.model.gpus import Gpu, GpuNeed, with_gpu_need
from scheduler.model.job import Constraint, Operator
from scheduler.model.job_id import make_job_id
from scheduler.model.report import Report
from scheduler.model.resources import MIB, NOTHING, WHOLE, Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.placement.score import policy_of
from sim.replay.job_shapes import GPU
from sim.replay.nodes import WHOLE_MILLI, Demand, Node, NodeSpec, Placement

MODEL_LABEL = "model"


class AgentsFleet:
    """A `Fleet` that chooses a node as a home with a current view does, and the GPUs as that node does."""

    def __init__(self, specs: Sequence[NodeSpec], config: SchedulerConfig, seed: int) -> None:
        self._nodes = [Node(spec) for spec in specs]
        self._tasks = [0] * len(specs)
        self._tables = [_gpu_table(spec) for spec in specs]
        self._held = [NOTHING] * len(specs)
        """The GPUs that each node has committed."""
        self._seed = seed
        self._arrivals = 0
        self._numbers: dict[str, int] = {}
        self._view = ClusterView("", 0, policy_of(config), config.near_equal_permille)
        for number, spec in enumerate(specs):
            # A list of nodes can repeat a name.
            name = f"{spec.name}#{number}" if spec.name in self._numbers or not spec.name else spec.name
            self._numbers[name] = number
            size = _resources(spec.cpu_milli, spec.memory_mib, spec.gpus) + WHOLE
            size += self._tables[number].described(withdrawn=False)
            report = Report(
                name, number + 1, boot_epoch=1, sequence=1, capacity=size, allocatable=size, labels=_labels(spec)
            )
            self._view.set_membership(name, Membership.ALIVE, report.number)
            self._view.update_report(report)
        self._names = list(self._numbers)

    def nodes(self) -> list[Node]:
        return self._nodes

    def place(self, demand: Demand) -> Placement | None:
        self._arrivals += 1
        # Agents break ties by the job's ID. Seed 0 uses the IDs that the first node of a new cluster assigns.
        seed = make_job_id(self._arrivals, 1) + (self._seed << 32)
        request = _request(demand)
        constraints = (Constraint(MODEL_LABEL, Operator.IN, demand.models),) if demand.gpus and demand.models else ()
        for name in self._view.place(request, constraints, count=1, seed=seed):
            number = self._numbers[name]
            choice = self._tables[number].choose(request)
            assert choice is not None, "the view and the node use the same rule"
            devices = list(map(int, choice.gpus))
            self._nodes[number].take(demand, devices)
            self._tasks[number] += 1
            self._update_gpus(number, demand, devices)
            self._update_view(number)
            return number, devices
        return None

    def release(self, demand: Demand, place: Placement) -> None:
        number, devices = place
        self._nodes[number].release(demand, devices)
        self._tasks[number] -= 1
        self._update_gpus(number, demand, devices)
        self._update_view(number)

    def close(self, number: int) -> None:
        self._view.set_membership(self._names[number], Membership.FAILED)

    def open(self, number: int) -> None:
        spec = self._nodes[number].spec
        self._view.set_membership(self._names[number], Membership.ALIVE, number + 1)
        self.set_free(number, spec.cpu_milli, spec.memory_mib)

    def set_free(self, number: int, cpu_milli: int, memory_mib: int) -> None:
        self._nodes[number].cpu_milli = cpu_milli
        self._nodes[number].memory_mib = memory_mib
        self._update_view(number)

    def has_gpus_for(self, number: int, demand: Demand) -> bool:
        return self._nodes[number].fits(demand._replace(cpu_milli=0, memory_mib=0))

    def _update_gpus(self, number: int, demand: Demand, devices: list[int]) -> None:
        """Record the GPUs that a task has taken or left. All parts on one GPU count as one holder."""
        if not devices:
            return
        table = self._tables[number]
        for device in devices:
            table.remove(device)
            if used_milli := WHOLE_MILLI - self._nodes[number].devices[device]:
                table.add(device, NOTHING, GpuChoice((str(device),), used_milli * MIB if demand.is_part else 0))
        self._held[number] = sum((table.bound(device, NOTHING) for device in table.holders()), NOTHING)

    def _update_view(self, number: int) -> None:
        node = self._nodes[number]
        taken = Resources(node.spec.cpu_milli - node.cpu_milli, (node.spec.memory_mib - node.memory_mib) * MIB)
        self._view.claim(number, self._names[number], taken + self._held[number] + WHOLE * min(1, self._tasks[number]))


def _request(demand: Demand) -> Resources:
    request = _resources(demand.cpu_milli, demand.memory_mib, 0 if demand.is_part else demand.gpus)
    return with_gpu_need(request, GpuNeed(milli=demand.gpu_milli)) if demand.is_part else request


def _gpu_table(spec: NodeSpec) -> GpuTable:
    """Return a node's GPUs. Each has one MiB for each thousandth, so that no fraction is rounded."""
    table = GpuTable()
    table.set_gpus(tuple(Gpu(str(device), memory_bytes=WHOLE_MILLI * MIB) for device in range(spec.gpus)))
    return table


def _labels(spec: NodeSpec) -> tuple[tuple[str, str], ...]:
    labels = dict(spec.labels)
    if spec.model:
        labels[MODEL_LABEL] = spec.model
    return tuple(sorted(labels.items()))


def _resources(cpu_milli: int, memory_mib: int, gpus: int) -> Resources:
    extra = ((GPU, gpus),) if gpus else ()
    return Resources(cpu_milli, memory_mib * MIB, extra)
