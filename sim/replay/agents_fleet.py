"""Place the tasks of a replay with the agents' own search and policies."""

from collections.abc import Sequence

from scheduler.model.config import SchedulerConfig
from scheduler.model.job import Constraint, Operator
from scheduler.model.job_id import make_job_id
from scheduler.model.report import Report
from scheduler.model.resources import WHOLE, Resources
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.node import Membership
from scheduler.placement.score import policy_of
from sim.replay.baselines import fullest_devices
from sim.replay.job_shapes import GPU, MIB
from sim.replay.nodes import WHOLE_MILLI, Demand, Node, NodeSpec, Placement

MODEL_LABEL = "model"


class AgentsFleet:
    """A `Fleet` whose nodes are chosen as by a home node with a current view of the cluster.

    Agents allocate whole GPUs. A task that requests a fraction of one therefore shares a GPU that is in use if it can,
    and otherwise requests an idle one. The policy chooses the node in both cases.
    """

    def __init__(self, specs: Sequence[NodeSpec], config: SchedulerConfig, seed: int) -> None:
        self._nodes = [Node(spec) for spec in specs]
        self._tasks = [0] * len(specs)
        self._sharing: set[int] = set()
        """The nodes that have a partly used GPU."""
        self._seed = seed
        self._arrivals = 0
        self._numbers: dict[str, int] = {}
        self._view = ClusterView("", 0, policy_of(config), config.near_equal_permille)
        for number, spec in enumerate(specs):
            # A list of nodes can repeat a name.
            name = f"{spec.name}#{number}" if spec.name in self._numbers or not spec.name else spec.name
            self._numbers[name] = number
            report = Report(
                node=name,
                number=number + 1,
                boot_epoch=1,
                sequence=1,
                capacity=_capacity(spec),
                allocatable=_capacity(spec),
                labels=_labels(spec),
            )
            self._view.set_membership(name, Membership.ALIVE, report.number)
            self._view.update_report(report)
        self._names = list(self._numbers)

    def nodes(self) -> list[Node]:
        return self._nodes

    def place(self, demand: Demand) -> Placement | None:
        self._arrivals += 1
        for name in self._choose(demand):
            number = self._numbers[name]
            devices = fullest_devices(self._nodes[number], demand)
            self._nodes[number].take(demand, devices)
            self._tasks[number] += 1
            self._update_view(number)
            return number, devices
        return None

    def release(self, demand: Demand, place: Placement) -> None:
        number, devices = place
        self._nodes[number].release(demand, devices)
        self._tasks[number] -= 1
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

    def _choose(self, demand: Demand) -> dict[str, int]:
        """Return the chosen node with a count of 1, or nothing."""
        # Agents break ties by the job's ID. Seed 0 uses the IDs that the first node of a new cluster assigns.
        seed = make_job_id(self._arrivals, 1) + (self._seed << 32)
        if demand.gpus == 1 and demand.gpu_milli < WHOLE_MILLI:
            sharing = {self._names[number] for number in self._sharing if _can_share(self._nodes[number], demand)}
            if sharing:
                request = _resources(demand.cpu_milli, demand.memory_mib, gpus=0)
                return self._view.place(request, (), count=1, seed=seed, avoid=self._numbers.keys() - sharing)
        request = _resources(demand.cpu_milli, demand.memory_mib, demand.gpus)
        constraints = (Constraint(MODEL_LABEL, Operator.IN, demand.models),) if demand.gpus and demand.models else ()
        return self._view.place(request, constraints, count=1, seed=seed)

    def _update_view(self, number: int) -> None:
        node = self._nodes[number]
        free = _resources(node.cpu_milli, node.memory_mib, node.devices.count(WHOLE_MILLI))
        if not self._tasks[number]:
            free += WHOLE
        self._view.claim(number, self._names[number], _capacity(node.spec) - free)
        if any(0 < free_milli < WHOLE_MILLI for free_milli in node.devices):
            self._sharing.add(number)
        else:
            self._sharing.discard(number)


def _can_share(node: Node, demand: Demand) -> bool:
    for free_milli in node.devices:
        if demand.gpu_milli <= free_milli < WHOLE_MILLI:
            return node.fits(demand)
    return False


def _labels(spec: NodeSpec) -> tuple[tuple[str, str], ...]:
    labels = dict(spec.labels)
    if spec.model:
        labels[MODEL_LABEL] = spec.model
    return tuple(sorted(labels.items()))


def _capacity(spec: NodeSpec) -> Resources:
    return _resources(spec.cpu_milli, spec.memory_mib, spec.gpus) + WHOLE


def _resources(cpu_milli: int, memory_mib: int, gpus: int) -> Resources:
    extra = ((GPU, gpus),) if gpus else ()
    return Resources(cpu_milli, memory_mib * MIB, extra)
