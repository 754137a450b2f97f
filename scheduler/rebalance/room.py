"""Find the fewest moves after which a waiting job fits."""

from collections import deque
from functools import partial
from typing import NamedTuple

from scheduler.model.job import Constraint, Operator
from scheduler.model.rebalance import Demand
from scheduler.model.resources import WHOLE_NODE, Resources
from scheduler.placement.affinity import RUNNING_TAGS
from scheduler.placement.gang_nodes import gang_amounts
from scheduler.placement.node import Node
from scheduler.rebalance.layout import Host, Layout, Step, affinity_rules
from scheduler.rebalance.search import Goal, Search, estimate_moves, helpful_tasks, shortfall

TRIES_MAX = 30
"""The number of node sets that are tried for one job."""


class Solution(NamedTuple):
    demand: Demand
    hosts: list[Host]
    steps: list[Step]


class RoomSearch:
    """The search for one job in one partition. With `may_wait`, the capacity of batch tasks counts as free."""

    def __init__(self, layout: Layout, demand: Demand, *, may_wait: bool) -> None:
        self._layout = layout
        self._demand = demand
        self._may_wait = may_wait
        self._affinity = affinity_rules(demand.constraints)
        on_labels = tuple(rule for rule in demand.constraints if rule.label != RUNNING_TAGS)
        self._hosts = {host.name: host for host in layout.hosts if host.could_run(demand.amount, on_labels)}
        self._estimates: dict[tuple[Resources, str], int | None] = {}

    def goals(self) -> list[Goal]:
        """Return the goal on each eligible host."""
        return [self._goal(self._demand.amount, host) for host in self._hosts.values()]

    def fits_already(self) -> Solution | None:
        def can_run(amount: Resources, node: Node) -> bool:
            return not self._lack(amount, self._hosts[node.name])

        nodes = [node for node in self._nodes() if can_run(self._demand.amount, node)]
        chosen = gang_amounts(nodes, self._demand.nodes, self._demand.amount, self._demand.constraints, can_run)
        if not chosen:
            return None
        return Solution(self._demand, hosts=[self._hosts[name] for name in chosen], steps=[])

    def solve(self, steps_max: int) -> Solution | None:
        """Try the most promising node set, and then the sets that omit some of its nodes."""
        best = self.fits_already()
        if best is not None:
            return best
        nodes = [node for node in self._nodes() if self._can_free(self._demand.amount, node)]
        nodes.sort(key=lambda node: self._estimates[self._demand.amount, node.name] or 0)
        exclusions = deque([frozenset[str]()])
        for _ in range(TRIES_MAX):
            if not exclusions:
                break
            excluded = exclusions.popleft()
            amounts = self._choose([node for node in nodes if node.name not in excluded])
            estimate = sum(self._estimates[amount, host.name] or 0 for host, amount in amounts.items())
            if amounts and estimate <= steps_max:
                steps = self._clear(amounts, steps_max)
                if steps is not None:
                    best = Solution(self._demand, list(amounts), steps)
                    steps_max = len(steps) - 1  # Only a shorter solution can replace this one.
            for host in reversed(amounts):
                if len(exclusions) < TRIES_MAX and excluded | {host.name} not in exclusions:
                    exclusions.append(excluded | {host.name})
        return best

    def _nodes(self) -> list[Node]:
        return [Node(name, labels=host.inventory.labels) for name, host in self._hosts.items()]

    def _choose(self, nodes: list[Node]) -> dict[Host, Resources]:
        """Return the job's hosts, each with the amount that it needs there."""
        demand = self._demand
        # A preference for few switches must not cost moves, so the cheapest nodes are offered alone first.
        chosen = gang_amounts(nodes[: demand.nodes], demand.nodes, demand.amount, demand.constraints, self._can_free)
        chosen = chosen or gang_amounts(nodes, demand.nodes, demand.amount, demand.constraints, self._can_free)
        hosts = {self._hosts[name]: amount for name, amount in chosen.items()}
        # This also stores the estimates for the final shares of a flexible gang.
        return hosts if all(self._can_free(chosen[node.name], node) for node in nodes if node.name in chosen) else {}

    def _can_free(self, amount: Resources, node: Node) -> bool:
        if (amount, node.name) not in self._estimates:
            goal = self._goal(amount, self._hosts[node.name])
            movable_tasks = [task for task in helpful_tasks(goal) if self._layout.has_alternative(task)]
            self._estimates[amount, node.name] = estimate_moves(goal, movable_tasks)
        return self._estimates[amount, node.name] is not None

    def _clear(self, amounts: dict[Host, Resources], steps_max: int) -> list[Step] | None:
        goals = [self._goal(amount, host) for host, amount in amounts.items()]
        for host, amount in amounts.items():
            host.held[self._demand.job] = amount
        steps = Search(self._layout, steps_max, last_resort=amounts).reach(goals, frozenset(), shortest=True)
        for host in amounts:
            del host.held[self._demand.job]
        return steps

    def _goal(self, amount: Resources, host: Host) -> Goal:
        return Goal(host, partial(self._lack, amount, host))

    def _lack(self, amount: Resources, host: Host) -> float:
        lack = shortfall(amount, host.eventually_free if self._may_wait else host.free)
        if amount.get(WHOLE_NODE):
            lack += host.service_count if self._may_wait else len(host.tasks)
        return lack + sum(self._violations(rule, host) for rule in self._affinity)

    def _violations(self, rule: Constraint, host: Host) -> int:
        if host.meets(rule):
            return 0
        if rule.operator is Operator.NEAR:
            return 1
        tags = host.service_tags if self._may_wait else host.tags
        return tags[rule.values[0]]
