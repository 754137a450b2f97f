"""Published placement heuristics, with which the agents' policies are compared.

They reproduce the tables of Weng et al.

Scores are pure functions of a node and a task that fits on it. A higher score is better.

- best-fit (0 to 1) prefers the least remaining capacity, averaged over CPU and GPU, each relative to the largest node.
  This is vector Best Fit (Panigrahy et al. 2011) with the weights of Weng et al. 2023.
- spread (0 to 1) prefers the most remaining capacity. This is Worst Fit, the opposite of best-fit.
- dot-product (0 to 1) prefers the smallest product of demand and free capacity, in whole percent. This is the dot
  product of Tetris (Grandl et al., SIGCOMM 2014), oriented to pack tasks (Weng et al. 2023).
- packing (0 to 1) prefers GPUs that are in use, then nodes with a GPU in use, then idle nodes (Weng et al., NSDI 2022).
- clustering (0 to 1) prefers nodes with only the same kind of task, then mixed nodes that include the kind, then idle
  nodes, then the rest. A kind is either "a fraction of a GPU" or a number of whole GPUs (Xiao et al., OSDI 2018; Weng
  et al. 2023).
- fragmentation (unbounded) prefers the smallest growth of unusable GPU capacity, in whole thousandths of a device, then
  the best fit. This is fragmentation gradient descent (Weng et al., ATC 2023).
- first-fit (always 0) selects the first node in the list (Johnson 1974).
- random (always 0) selects a node at random, using the seed.

All policies except spread and fragmentation select the fullest GPU that suffices. Ties between nodes go to the first
node. Dot-product, packing and clustering use discrete scores, as published, so their granularity determines how often
node order decides. Packing and clustering give all nodes the same score for a task without GPUs.
"""

from collections.abc import Callable, Iterable

from sim.replay.fragmentation import Fragmentation, TaskKind
from sim.replay.nodes import WHOLE_MILLI, Demand, Node


class LargestCapacity:
    """The largest capacity of any node in each dimension, used to normalize scores."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        specs = [node.spec for node in nodes]
        self.cpu_milli = max((spec.cpu_milli for spec in specs), default=0) or 1
        self.gpu_milli = max((spec.gpus for spec in specs), default=0) * WHOLE_MILLI or 1


class Policy:
    """Base class for policies, which gives every node the same score.

    With `random_ties`, ties between nodes are broken at random, using the seed.
    """

    def __init__(self, random_ties: bool = False) -> None:
        self.random_ties = random_ties

    def score(self, node: Node, demand: Demand) -> float:
        """Return the node's score for a demand that fits on it. A higher score is better."""
        return 0.0

    def devices(self, node: Node, demand: Demand) -> list[int]:
        """Return the indexes of the `demand.gpus` devices to allocate."""
        return fullest_devices(node, demand)


class BestFit(Policy):
    def __init__(self, largest: LargestCapacity) -> None:
        super().__init__()
        self.largest = largest

    def score(self, node: Node, demand: Demand) -> float:
        cpu = (node.cpu_milli - demand.cpu_milli) / self.largest.cpu_milli
        gpu = (sum(node.devices) - demand.gpus * demand.gpu_milli) / self.largest.gpu_milli
        return 1.0 - (cpu + gpu) / 2


class Spread(BestFit):
    def score(self, node: Node, demand: Demand) -> float:
        return 1.0 - super().score(node, demand)

    def devices(self, node: Node, demand: Demand) -> list[int]:
        order = sorted(range(len(node.devices)), key=lambda index: (-node.devices[index], index))
        return order[: demand.gpus]


class DotProduct(BestFit):
    def score(self, node: Node, demand: Demand) -> float:
        """Return 1 minus the mean product of demand and free capacity, relative to the largest node, in whole
        percent.
        """
        cpu = demand.cpu_milli / self.largest.cpu_milli * (node.cpu_milli / self.largest.cpu_milli)
        gpu = demand.gpus * demand.gpu_milli / self.largest.gpu_milli * (sum(node.devices) / self.largest.gpu_milli)
        return int(100 * (1.0 - (cpu + gpu) / 2)) / 100


class Packing(BestFit):
    """Prefers GPUs that are already in use.

    A score of at least 1/2 means that only GPUs in use are selected. A score above 1/3 means that the node has a GPU in
    use.
    """

    def score(self, node: Node, demand: Demand) -> float:
        """Rank the node by class, and within the class by free tenths of the GPU, idle GPUs needed, or node size."""
        if not demand.gpus:
            return 0.0
        idle = node.devices.count(WHOLE_MILLI)
        if idle == len(node.devices):
            return max(0.0, 33 - idle) / 100
        chosen = [node.devices[index] for index in fullest_devices(node, demand)]
        idle_chosen = chosen.count(WHOLE_MILLI)
        if idle_chosen:
            return max(34, 50 - idle_chosen) / 100
        return max(50, 100 - sum(chosen) // 100) / 100


class Clustering(BestFit):
    """Groups tasks of the same kind.

    The kinds of task on a node select a quarter of the range from 0 to 1. GPU usage, relative to the largest node,
    ranks nodes within the quarter.
    """

    def score(self, node: Node, demand: Demand) -> float:
        """Return the start of the node's quarter plus its fullness in 25 steps."""
        if not demand.gpus:
            return 0.0
        if demand.kind in node.kinds:
            quarter = 3 if len(node.kinds) == 1 else 2
        else:
            quarter = 0 if node.kinds else 1
        used = self.largest.gpu_milli - sum(node.devices)
        return (25 * quarter + 25 * used // self.largest.gpu_milli) / 100


class Gradient(BestFit):
    """Scores a node by the negated growth of fragmentation, in thousandths of a device.

    The best-fit score breaks ties.
    """

    def __init__(self, largest: LargestCapacity, mix: Fragmentation) -> None:
        super().__init__(largest)
        self.mix = mix

    def score(self, node: Node, demand: Demand) -> float:
        unusable_after, _ = self._after(node, demand)
        growth = unusable_after - self.mix.measure(node.cpu_milli, node.devices)
        # The factor keeps the best-fit score below 1, so that it only breaks ties.
        return super().score(node, demand) * 0.999 - round(growth)

    def devices(self, node: Node, demand: Demand) -> list[int]:
        _, devices = self._after(node, demand)
        return devices

    def _after(self, node: Node, demand: Demand) -> tuple[float, list[int]]:
        cpu_milli = node.cpu_milli - demand.cpu_milli
        if demand.gpus != 1:
            chosen = fullest_devices(node, demand)
            devices = list(node.devices)
            for index in chosen:
                devices[index] -= demand.gpu_milli
            return self.mix.measure(cpu_milli, devices), chosen
        best: tuple[float, list[int]] | None = None
        tried = set()
        for index, free in enumerate(node.devices):
            if free >= demand.gpu_milli and free not in tried:
                tried.add(free)
                devices = list(node.devices)
                devices[index] -= demand.gpu_milli
                unusable = self.mix.measure(cpu_milli, devices)
                if best is None or unusable < best[0]:
                    best = (unusable, [index])
        assert best is not None, "the demand must fit on the node"
        return best


def fullest_devices(node: Node, demand: Demand) -> list[int]:
    """Return the `demand.gpus` devices that have the least free capacity that still suffices."""
    if not demand.gpus:
        return []
    enough = [(free, index) for index, free in enumerate(node.devices) if free >= demand.gpu_milli]
    if demand.gpus == 1:
        return [min(enough)[1]]
    return [index for _, index in sorted(enough)[: demand.gpus]]


def mix_of(demands: Iterable[Demand]) -> Fragmentation:
    """Return the fragmentation measure for a workload, weighting each kind of task by its frequency."""
    counts: dict[tuple[int, int, int], int] = {}
    for demand in demands:
        key = (demand.cpu_milli, demand.gpus, demand.gpu_milli)
        counts[key] = counts.get(key, 0) + 1
    return Fragmentation(TaskKind(count, *key) for key, count in counts.items())


PolicyFactory = Callable[[list[Node], list[Demand]], Policy]

BASELINES: dict[str, PolicyFactory] = {
    "best-fit": lambda nodes, demands: BestFit(LargestCapacity(nodes)),
    "spread": lambda nodes, demands: Spread(LargestCapacity(nodes)),
    "dot-product": lambda nodes, demands: DotProduct(LargestCapacity(nodes)),
    "packing": lambda nodes, demands: Packing(LargestCapacity(nodes)),
    "clustering": lambda nodes, demands: Clustering(LargestCapacity(nodes)),
    "fragmentation": lambda nodes, demands: Gradient(LargestCapacity(nodes), mix_of(demands)),
    "first-fit": lambda nodes, demands: Policy(),
    "random": lambda nodes, demands: Policy(random_ties=True),
}
