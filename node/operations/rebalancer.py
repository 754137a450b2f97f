"""Collect the planner's input from the cluster, store its plans as operations, and rebalance automatically."""

import secrets
import time
from collections.abc import Callable

import trio

from cluster.operations import Operation
from node.base import logs
from node.base.errors import Conflict, NodeError
from node.operations.program import progress
from node.operations.rebalancing import KIND, steps_for
from node.operations.runner import Caller, Operations, Output
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from node.security.tokens import Principal, Role
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler import Scheduler
from scheduler.model.rebalance import Demand, Inventory, RebalancePlan
from scheduler.rebalance.automatic import History, plan_automatically

INVENTORY = Method("rebalance.inventory", msgpack(int), msgpack(Inventory))
DEMANDS = Method("rebalance.demands", msgpack(int), msgpack(list[Demand]))
HISTORY = Kind("rebalances", History, is_backed_up=False)
HISTORY_NAME = "history"
TIMEOUT_S = 10.0
CHECK_S = 60.0
AUTOMATIC = Caller(Principal("(automatic)", Role.OPERATOR))

log = logs.get("rebalance")


class Rebalancer:
    """One node's part in rebalancing. Keep `run` running."""

    def __init__(self, store: Store, peers: Peers, machine: Scheduler, operations: Operations) -> None:
        self._history = Table(store, HISTORY)
        self._peers = peers
        self._machine = machine
        self._operations = operations
        peers.register(INVENTORY, self._on_inventory)
        peers.register(DEMANDS, self._on_demands)

    async def _on_inventory(self, _sender: str, _request: int) -> Inventory:
        await trio.lowlevel.checkpoint()
        return self._machine.inventory(trio.current_time())

    async def _on_demands(self, _sender: str, job: int) -> list[Demand]:
        await trio.lowlevel.checkpoint()
        return self._machine.queued_demands(job)

    def _hosts(self) -> list[str]:
        return sorted(filter(self._machine.has_host, self._machine.alive_nodes()))

    async def inventories(self) -> list[Inventory]:
        """Return the inventories of all running hosts. Raises Conflict if one of them does not respond."""
        inventories = await self._peers.call_each(self._hosts(), INVENTORY, 0, TIMEOUT_S)
        for name, error in inventories.errors.items():
            raise Conflict(f"Cannot plan a rebalance without the tasks of {name}. {error}")
        return list(inventories.values.values())

    async def demands(self, job: int = 0) -> list[Demand]:
        """Return the demands of a queued job, or by default of the front of the queue. Raises PeerError."""
        return await self._peers.call(self._machine.leader, DEMANDS, job, TIMEOUT_S)

    async def running(self) -> Operation | None:
        if self._unfinished() is not None:
            await self._history.store.refresh()  # It may just have finished on another node.
        return self._unfinished()

    def _unfinished(self) -> Operation | None:
        unfinished = (operation for operation in self._operations.all() if not operation.is_finished)
        return next((operation for operation in unfinished if operation.kind == KIND), None)

    async def record(self, plan: RebalancePlan, *, is_automatic: bool) -> None:
        """Add a plan to the history. Raises Conflict if it exceeds the budget, and the errors of the store."""

        def add(stored: History | None) -> History:
            history = (stored or History()).at(time.time()).with_plan(plan, time.time(), is_automatic=is_automatic)
            if is_automatic and history.spent > self._budget:
                raise Conflict("Another node has used the hourly budget of moves.")
            return history

        await self._history.update(HISTORY_NAME, add)

    @property
    def _budget(self) -> int:
        return self._machine.cluster_settings.policy.rebalance_moves_per_hour

    async def run(self, needed: Callable[[], frozenset[str]]) -> None:
        """Rebalance automatically while that is enabled and this is the first running host by name.

        Two consecutive checks must select the same source, so that a brief peak or a restart moves nothing.
        `needed` returns the hosts that must stay awake now. A host's inventory can report that several seconds late.
        """
        previous_sources: set[str] = set()
        while True:
            await trio.sleep(CHECK_S)
            try:
                plan = await self._plan_if_due(needed)
                sources = {move.source for move in plan.moves} if plan else set()
                if plan is not None and sources and sources <= previous_sources:
                    await self._start(plan)
                    sources = set()
                previous_sources = sources
            except NodeError as error:
                log.warning("cannot rebalance automatically", why=str(error))

    async def _plan_if_due(self, needed: Callable[[], frozenset[str]]) -> RebalancePlan | None:
        history = (self._history.get(HISTORY_NAME) or History()).at(time.time())
        if history.spent >= self._budget or self._hosts()[:1] != [self._peers.name] or self._unfinished():
            return None
        inventories = await self.inventories()
        demands = await self.demands()
        power = self._machine.cluster_settings.power
        packs = power.enabled and power.pack
        return await trio.to_thread.run_sync(
            plan_automatically,
            inventories,
            demands,
            history,
            self._budget,
            packs,
            needed() if packs else (),
            power.spare,
        )

    async def _start(self, plan: RebalancePlan) -> None:
        await self.record(plan, is_automatic=True)
        output = Output()
        for move in plan.moves:
            output.add(progress(f"Planned {move.service} from {move.source} to {move.target}: {move.reason}."))
        steps = steps_for(plan, secrets.token_hex(8), is_automatic=True)
        await self._operations.start(
            AUTOMATIC, AUTOMATIC.principal.name, KIND, "the cluster", plan=steps, output=output, busy=()
        )
