"""Keep a gang's nodes within few topology domains, such as racks or leaf switches, or include particular nodes.

A domain is the set of nodes with the same value of a label. The home node, the queue leader, forecasts and explanations
all choose a gang's nodes with `choose_gang_nodes`.

A job's rule travels with its constraints, as one that every node satisfies.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from scheduler.model.job import Constraint, Operator
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import SWITCH, Gang
from scheduler.placement.components import assign_nodes, members_in
from scheduler.placement.fit import fits
lazy from scheduler.placement.node import Node


class TopologyRule(NamedTuple):
    """A limit on the number of domains that a gang spans. If `domains_max` is 0, few domains are only preferred."""

    label: str = SWITCH
    """A node label, or alternatives such as `r2|r3`, each of which is a feature that defines one domain."""
    domains_max: int = 0
    including: tuple[str, ...] = ()
    """The domains that the gang must use. With the label `node`, each node is a domain."""

    @property
    def is_mandatory(self) -> bool:
        return bool(self.domains_max or self.including)

    def domain_of(self, labels: Mapping[str, str]) -> str | None:
        if "|" not in self.label:
            return labels.get(self.label)
        for feature in self.label.split("|"):
            name, equals, value = feature.partition("=")
            if name in labels and (not equals or labels[name] == value):
                return feature
        return None

    def capacity(self, counts: Counter[str | None]) -> int:
        """Return the size of the largest gang that this mandatory rule allows, given the node count of each domain."""
        if self.including:
            if not all(counts[domain] for domain in self.including):
                return 0
            return counts.total()
        domain_sizes = (count for domain, count in counts.items() if domain is not None)
        return sum(heapq.nlargest(self.domains_max, domain_sizes))

    def describe(self) -> str:
        if self.including:
            return f"including {', '.join(self.including)}"
        if "|" in self.label:
            return f"that share one of the features {self.label}"
        if self.domains_max == 1:
            return f"with the same {self.label}"
        return f"with at most {self.domains_max} different values of {self.label}"


_DEFAULT_RULE = TopologyRule()


def topology_constraints(gang: Gang | None) -> tuple[Constraint, ...]:
    """Return the constraints that a gang's topology options imply."""
    if gang is None:
        return ()
    # A rule's values are `domains_max`, followed by the domains to include.
    if gang.including:
        return (Constraint("node", Operator.DOMAINS, ("0", *gang.including)),)
    label = gang.within or gang.prefer_within
    if not label:
        return ()
    domains_max = gang.domains_max if gang.within else 0
    rule = Constraint(label, Operator.DOMAINS, (str(domains_max),))
    if gang.within and "|" not in label:
        return (rule, Constraint(label))
    return (rule,)


def rule_in(constraints: Iterable[Constraint]) -> TopologyRule:
    """Return the rule among a job's constraints. Without one, a gang prefers few switches."""
    for constraint in constraints:
        if constraint.operator is Operator.DOMAINS:
            return TopologyRule(
                constraint.label, domains_max=int(constraint.values[0]), including=constraint.values[1:]
            )
    return _DEFAULT_RULE


def choose_nodes(candidates: Sequence[Node], count: int, rule: TopologyRule) -> list[Node]:
    """Choose `count` of the candidates, which are ordered best first, from as few domains as possible.

    Return [] if the rule cannot be satisfied. The smallest domain that is large enough is used, which leaves larger
    domains for larger gangs.
    """
    if names := set(rule.including):
        required = [node for node in candidates if node.name in names]
        others = choose_nodes(
            [node for node in candidates if node.name not in names], count - len(names), _DEFAULT_RULE
        )
        if len(required) == len(names) and len(required + others) == count:
            return required + others
        return []
    by_domain: dict[str | None, list[Node]] = {}
    for node in candidates:
        by_domain.setdefault(rule.domain_of(node.labels), []).append(node)
    unlabelled = by_domain.pop(None, [])
    domains = sorted(by_domain.values(), key=len, reverse=True)
    if rule.domains_max and sum(map(len, domains[: rule.domains_max])) < count:
        return []
    chosen: list[Node] = []
    while domains and len(chosen) < count:
        needed = count - len(chosen)
        sufficient_domains = [domain for domain in domains if len(domain) >= needed]
        smallest_sufficient = min(sufficient_domains, key=len, default=None)
        next_domain = smallest_sufficient or domains.pop(0)
        chosen += next_domain[:needed]
    chosen += unlabelled[: count - len(chosen)]
    return chosen if len(chosen) == count else []


def choose_gang_nodes(
    candidates: Sequence[Node],
    count: int,
    constraints: Sequence[Constraint],
    can_run: Callable[[Resources, Node], bool] = lambda size, node: fits(size, node.free),
) -> list[Node]:
    """Choose a gang's nodes according to the topology rule or the component sizes in its constraints.

    All candidates fit the job's own request. `can_run` checks the larger members of a heterogeneous gang.
    """
    if members := members_in(constraints):
        return assign_nodes(members, candidates, can_run)
    return choose_nodes(candidates, count, rule_in(constraints))


def shortest_prefix(candidates: Iterable[Node], count: int, rule: TopologyRule) -> list[Node]:
    """Return the fewest leading candidates among which a gang of `count` nodes fits, or [] if it does not fit at all.

    Use this function if the order matters more than a preference does, as for the times at which nodes become free.
    """
    prefix: list[Node] = []
    counts = Counter[str | None]()
    for node in candidates:
        prefix.append(node)
        counts[rule.domain_of(node.labels)] += 1
        if len(prefix) >= count and (not rule.is_mandatory or rule.capacity(counts) >= count):
            return prefix
    return []
