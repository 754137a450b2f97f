"""Random clusters, and an exact solver that visits every reachable placement. It shares no rule with the planner."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

from scheduler.model.job import Constraint, Operator
from scheduler.model.rebalance import Inventory, RebalancePlan, Resident
from scheduler.model.resources import WHOLE, Resources
from scheduler.placement.affinity import at_most_constraint, tag

State = tuple[tuple[int, int], ...]
"""The service and the host of each instance, sorted."""


class Machine(NamedTuple):
    cpu: int
    memory: int
    rack: str


class App(NamedTuple):
    cpu: int
    memory: int
    used_memory: int
    has_data: bool
    rack: str
    avoids: int | None


@dataclass
class World:
    hosts: list[Machine]
    apps: list[App]
    start: State = ()

    def load(self, state: State, host: int) -> tuple[int, int, int]:
        """Return the requested CPU, the requested memory and the used memory of a host."""
        cpu = memory = used = 0
        for service, where in state:
            if where == host:
                app = self.apps[service]
                cpu += app.cpu
                memory += app.memory
                used += app.used_memory
        return cpu, memory, used

    def admits(self, state: State, service: int, host: int, *, by_use: bool = True) -> bool:
        app = self.apps[service]
        machine = self.hosts[host]
        cpu, memory, used = self.load(state, host)
        if cpu + app.cpu > machine.cpu or memory + app.memory > machine.memory or app.rack not in ("", machine.rack):
            return False
        if by_use and used + app.used_memory > machine.memory:
            return False
        others = (other for other, where in state if where == host)
        return all(app.avoids != other and self.apps[other].avoids != service for other in others)

    def successors(self, state: State) -> Iterator[State]:
        for service in {service for service, _ in state if not self.apps[service].has_data}:
            sources = {host for other, host in state if other == service}
            for target in range(len(self.hosts)):
                if self.admits(state, service, target):
                    yield from (moved(state, service, source, target) for source in sources)

    def optimum(self, cost: Callable[[State], int]) -> tuple[int, int]:
        """Return the lowest reachable cost, and the fewest moves that reach it."""
        distances = {self.start: 0}
        queue = [self.start]
        for state in queue:
            if not cost(state):
                return 0, distances[state]
            for successor in self.successors(state):
                if successor not in distances:
                    distances[successor] = distances[state] + 1
                    queue.append(successor)
        return min((cost(state), distance) for state, distance in distances.items())

    def after(self, plan: RebalancePlan) -> State:
        """Apply a plan, and assert that each replacement can start while its predecessor runs."""
        state = self.start
        for move in plan.moves:
            service, source, target = (int(name[1:]) for name in (move.service, move.source, move.target))
            assert not self.apps[service].has_data
            assert self.admits(state, service, target), move
            state = moved(state, service, source, target)
        return state

    def shared_pairs(self, state: State) -> int:
        """Count the pairs of replicas on one host. A pair in one rack outweighs all of those."""
        pairs = [(first[1], second[1]) for first, second in combinations(state, 2) if first[0] == second[0]]
        return sum(100 * (self.hosts[one].rack == self.hosts[two].rack) + (one == two) for one, two in pairs)

    def overloaded(self, state: State) -> int:
        return sum(self.load(state, host)[2] > machine.memory for host, machine in enumerate(self.hosts))

    def inventories(self, state: State) -> list[Inventory]:
        inventories = []
        for host, machine in enumerate(self.hosts):
            cpu, memory, used = self.load(state, host)
            size = Resources(machine.cpu, machine.memory) + WHOLE
            unused = Resources(machine.cpu, machine.memory - used)
            tasks = tuple(self._resident(job, pair[0]) for job, pair in enumerate(state, 1) if pair[1] == host)
            labels = {"node": f"n{host}", "rack": machine.rack}
            inventories.append(
                Inventory(f"n{host}", labels, size, size - Resources(cpu, memory), unused, unused, tasks)
            )
        return inventories

    def _resident(self, job: int, service: int) -> Resident:
        app = self.apps[service]
        rules = [Constraint("rack", Operator.IN, (app.rack,))] if app.rack else []
        if app.avoids is not None:
            rules.append(at_most_constraint(0, f"name:s{app.avoids}", counts_self=app.avoids == service))
        return Resident(
            job,
            Resources(app.cpu, app.memory),
            Resources(0, app.used_memory),
            service=f"s{service}",
            obstacle="it has data" * app.has_data,
            tags=(tag(f"name:s{service}"),),
            rules=tuple(rules),
            spread_label="rack",
        )


def moved(state: State, service: int, source: int, target: int) -> State:
    pairs = list(state)
    pairs[pairs.index((service, source))] = service, target
    return tuple(sorted(pairs))


def random_world(
    seed: int, *, hosts: int = 0, services: int = 4, instances: int = 7, scale: int = 1, bursts: bool = False
) -> World:
    """Return unequal hosts with randomly placed instances. With `bursts`, each service has one, which may overuse."""
    rng = random.Random(seed)
    machines = [
        Machine(scale * rng.choice((4, 6, 8, 12)), scale * rng.choice((6, 8, 12)), rng.choice("abc"))
        for _ in range(hosts or rng.randint(3, 5))
    ]
    world = World(machines, [])
    for _ in range(instances if bursts else services):
        memory = rng.randint(1, 4)
        used = rng.randint(1, 7) if bursts else memory
        rack = rng.choice(machines).rack if rng.random() < 0.15 else ""
        avoids = rng.randrange(services) if rng.random() < 0.15 else None
        world.apps.append(App(rng.randint(1, 4), memory, used, rng.random() < 0.15 / scale, rack, avoids))
    by_host: list[State] = [() for _ in machines]
    for number in range(instances):
        service = number if bursts else rng.randrange(services)
        for host in rng.sample(range(len(machines)), min(5, len(machines))):
            if world.admits(by_host[host], service, host, by_use=False):
                by_host[host] += ((service, host),)
                break
    world.start = tuple(sorted(pair for pairs in by_host for pair in pairs))
    return world
