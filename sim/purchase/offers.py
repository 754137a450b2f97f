"""Node types that are for sale, and the scenario that results from buying some of them."""

from collections.abc import Sequence
from math import isfinite, log
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.job import Constraint, Operator
from scheduler.model.settings import Partition
from scheduler.settings.job_policy import NODE
from sim.errors import BadValue
from sim.planning.cluster import Cluster, NodeType, UnknownKey, parse_node_type
from sim.planning.scenario import Scenario, partition_members

NEW_PREFIX = "new."
EXAMPLE = "cpu:cpu=64,memory=256G,price=9000"
PARTITIONS_HELP = "with --settings, as shown under 'Cluster files' in docs/reference/simulator.md"
NO_PARTITIONS = f"The cluster has no partitions. Remove partitions=, or describe them {PARTITIONS_HELP}."


class Offer(NamedTuple):
    """A node type that can be bought. The purchase price is part of `node`."""

    node: NodeType
    running: float = 0.0
    """The running cost of one node per year."""
    partitions: tuple[str, ...] = ()
    """The partitions that the nodes join. By default, they are those of the most similar existing nodes, and those
    that run only services."""

    def cost(self, years: float) -> float:
        return self.node.price + self.running * years


def parse_offer(text: str, *, needs_price: bool = True) -> Offer:
    """Parse `NAME:cpu=64,memory=256G,price=9000,running=800,speed=1.2,partitions=batch+long`. Raises BadValue."""
    name, _, rest = text.partition(":")
    pairs = [pair.partition("=") for pair in rest.split(",")]
    offer_fields = {key: value for key, _, value in pairs if key in ("running", "partitions")}
    node_fields = [key + equals + value for key, equals, value in pairs if key not in offer_fields]
    try:
        node = parse_node_type(f"{name}:{','.join(node_fields)}")
    except ValueError as error:
        if isinstance(error, UnknownKey):
            extra = " A plan also accepts running and partitions."
        else:
            extra = ""
        raise BadValue("node-type", repr(text), f"{error}{extra}") from None
    if any(key == "count" for key, _, _ in pairs):
        raise BadValue("node-type", repr(text), "Remove count, because the plan determines the number of nodes.")
    running = offer_fields.get("running", "0")
    if not running.replace(".", "", 1).isdecimal():
        raise BadValue("node-type", repr(text), "running must be the cost of one node per year, such as 800.")
    offer = Offer(node, float(running), tuple(filter(None, offer_fields.get("partitions", "").split("+"))))
    has_price = isfinite(offer.cost(1)) and offer.cost(1) > 0
    if (needs_price and not has_price) or node.cpu_milli < 1000:
        raise BadValue("node-type", repr(text), f"A node needs a price and at least one core, as in {EXAMPLE}.")
    return offer


class Expansion:
    """Adds offered nodes to a scenario. `offers` has the partitions of every offer filled in.

    Raises BadValue if an offer names an unknown partition.
    """

    def __init__(self, scenario: Scenario, offers: Sequence[Offer], prefix: str = NEW_PREFIX) -> None:
        assert scenario.cluster is not None
        self._types = scenario.cluster.types
        self._prefix = prefix
        self._members = partition_members(scenario, with_full_nodes=True)
        self._service_partitions = {replica.spec.queueing.partition for replica in scenario.services if replica.spec}
        self._service_partitions -= {details.partition for details in scenario.source.workload.details}
        self.offers = [offer._replace(partitions=self._partitions_of(offer)) for offer in offers]

    def apply(self, scenario: Scenario, counts: Sequence[int]) -> Scenario:
        """Return the scenario with the given number of nodes of each offer, after the existing nodes."""
        if not any(counts):
            return scenario
        assert scenario.cluster is not None
        added = [
            replace(offer.node.overcommitted(scenario.config), name=self._prefix + offer.node.name, count=count)
            for offer, count in zip(self.offers, counts, strict=True)
        ]
        members = {name: list(nodes) for name, nodes in self._members.items()}
        for offer, kind in zip(self.offers, added, strict=True):
            for partition in offer.partitions:
                members[partition] += [spec.name for spec in kind.specs()]
        settings = list(scenario.settings)
        for index, (name, value) in enumerate(scenario.settings):
            if isinstance(value, Partition):
                partition = name.partition("/")[2]
                membership = Constraint(NODE, Operator.IN, tuple(members[partition]))
                settings[index] = (name, replace(value, constraints=(membership,)))
        return scenario._replace(cluster=Cluster((*scenario.cluster.types, *added)), settings=settings)

    def _partitions_of(self, offer: Offer) -> tuple[str, ...]:
        if unknown := [name for name in offer.partitions if name not in self._members]:
            hint = f"Use one of {', '.join(self._members)}." if self._members else NO_PARTITIONS
            raise BadValue("node-type", f"the partition {unknown[0]!r} of {offer.node.name}", hint)
        if offer.partitions:
            return offer.partitions
        in_use = {name for nodes in self._members.values() for name in nodes}
        types = [node_type for node_type in self._types if in_use.intersection(spec.name for spec in node_type.specs())]
        if not types:
            return tuple(self._members)
        nearest = min(_difference(offer.node, node_type) for node_type in types)
        alike = {
            spec.name
            for node_type in types
            if _difference(offer.node, node_type) == nearest
            for spec in node_type.specs()
        }
        joined = {offer.node.name, *self._service_partitions}
        return tuple(name for name, nodes in self._members.items() if name in joined or alike & set(nodes))


def _difference(new: NodeType, old: NodeType) -> tuple[bool, bool, float]:
    """Return a key by which the most similar existing type comes first."""
    size = abs(log(new.memory_bytes / max(1, old.memory_bytes))) + abs(log(new.cpu_milli / max(1, old.cpu_milli)))
    return bool(new.gpus) != bool(old.gpus), bool(new.model) and new.model.lower() != old.model.lower(), size
