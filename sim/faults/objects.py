"""Run concurrent changes of cluster objects in a highly available cluster, under partitions, crashes and wrong clocks.

    violations = ObjectsWorld(seed=7).run()

The nodes run the store's own protocols (`cluster/store/`). etcd is modelled as one linearizable map behind the same
unreliable network. The simulation checks these guarantees:

- The history of acknowledged changes and quorum reads is linearizable, so no acknowledged change is lost.
- A refused change never takes effect.
- A transaction is atomic, and a decision that depends on a whole kind sees all earlier ones.
- No node ever shows a value that etcd has not committed.
- After the faults, all replicas and etcd agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from cluster.store import quorum
from cluster.store.quorum import Change, Outcome, Result, Scan, Step, Steps, Swap
from cluster.store.replica import Record, successor
from sim.faults.history import Operation, find_anomalies
from sim.faults.store import SimulatedStore
from sim.kernel import Kernel
from sim.network import Link, Network

NODES, ETCD = ("n1", "n2", "n3", "n4", "n5"), "etcd"
KEYS = ("test/a", "test/b")
FAULTS_S, SETTLE_S = 60.0, 30.0
TIMEOUT_S, TRIES = 0.5, 2
RECONCILE_S = 5.0
UNIX_ZERO_S = 1.8e9


class ObjectsWorld:
    """One simulation. `history` has the clients' operations after `run`."""

    def __init__(self, seed: int) -> None:
        self.kernel = Kernel(seed)
        self.network = Network(self.kernel, Link(delay_min_s=0.01, delay_max_s=0.2, loss=0.05))
        self.history: list[Operation] = []
        self._rng = self.kernel.random("objects")
        self._etcd: dict[str, Record] = {}
        self._committed: set[bytes] = set()
        self._stores: dict[str, SimulatedStore] = {}
        self._disks: dict[str, list[Record]] = {}
        self._skew_s = {name: self._rng.choice((0.0, 0.0, -3_600.0, 3_600.0)) for name in NODES}
        self._waiting: dict[int, Callable[[Result], None]] = {}
        self._own_guards: dict[str, dict[str, Record]] = {}
        self._calls = 0
        self._violations: list[str] = []
        self.network.attach(ETCD, on_datagram=self._on_etcd_request)

    def run(self) -> list[str]:
        """Run the faults and the recovery, and return the violations."""
        for name in NODES:
            self._start(name)
        for _ in range(200):
            self.kernel.at(self._rng.uniform(0, FAULTS_S), self._request)
        for number in range(40):
            self.kernel.at(self._rng.uniform(0, FAULTS_S), self._claim_port, number)
        for _ in range(25):
            self.kernel.at(self._rng.uniform(0, FAULTS_S), self._inject_fault)
        self.kernel.run_until(FAULTS_S)
        self.network.heal()
        self.network.set_default(Link())
        for name in NODES:
            self._start(name)
        self.kernel.run_until(FAULTS_S + SETTLE_S)
        for key in KEYS:
            self._operate(NODES[0], key, b"")
        self.kernel.run_until(FAULTS_S + SETTLE_S + 1)
        self._check_ports()
        differing = [
            name for name, each in self._stores.items() if set(each.replica.records()) != {*self._etcd.values()}
        ]
        return [*self._violations, *(f"{name} differs from etcd" for name in differing), *find_anomalies(self.history)]

    # --- Nodes and faults

    def _start(self, name: str) -> None:
        if name in self._stores:
            return

        def peers() -> dict[str, SimulatedStore]:
            return {
                other: each
                for other, each in self._stores.items()
                if other != name and self.network.reachable(name, other)
            }

        send = partial(self.network.send, name)
        store = SimulatedStore(
            self.kernel, peers, send, lambda _: self._check_replica(name), partial(self._unix_s, name)
        )
        self._stores[name] = store
        self._own_guards[name] = {}
        store.merge(self._disks.get(name, ()))
        self.network.attach(name, on_datagram=partial(self._on_datagram, store))
        self._reconcile(name, store)

    def _inject_fault(self) -> None:
        name, choice = self._rng.choice(NODES), self._rng.randrange(5)
        if choice == 0:
            minority = self._rng.sample(NODES, self._rng.randint(1, 2))
            self.network.partition(minority, {*NODES, ETCD}.difference(minority))
        elif choice == 1:
            self.network.cut(ETCD, name)  # Its requests arrive, but the responses are lost.
        elif choice == 2:
            self.network.heal()
        elif (store := self._stores.pop(name, None)) is not None:
            store.stop()
            self.network.detach(name)
            self._disks[name] = store.replica.records() if choice == 3 else []
            self.kernel.after(self._rng.uniform(0, 5), self._start, name)

    def _unix_s(self, name: str) -> float:
        return UNIX_ZERO_S + self.kernel.now + self._skew_s[name]

    def _on_datagram(self, store: SimulatedStore, source: object, payload: Any) -> None:
        if source != ETCD:
            store.on_message(str(source), payload)
        elif (resume := self._waiting.pop(payload[0], None)) is not None:
            resume(payload[1])

    def _check_replica(self, name: str) -> None:
        shown = (each.value for each in self._stores[name].replica.records())
        self._violations += [f"{name} shows the uncommitted {each!r}" for each in shown if each not in self._committed]

    # --- Clients

    def _request(self) -> None:
        if self._stores:
            value = b"%d" % len(self.history) if self._rng.random() < 0.7 else b""
            self._operate(self._rng.choice(sorted(self._stores)), self._rng.choice(KEYS), value)

    def _operate(self, name: str, key: str, value: bytes) -> None:
        """Replace a key's value, or only read it if `value` is empty."""
        store, operation = self._stores[name], Operation(key, value, self.kernel.now)
        self.history.append(operation)

        def decide() -> Record | None:
            current = store.replica.get(key)
            operation.seen = current.value if current is not None else b""
            return successor(key, current, value, self._unix_s(name)) if value else None

        def finish(outcome: Outcome) -> None:
            if outcome is not Outcome.UNKNOWN:
                operation.end_s = self.kernel.now
                operation.is_refused = outcome in (Outcome.NO_QUORUM, Outcome.CONTENDED)
            if outcome is Outcome.COMMITTED and (record := store.replica.get(key)) is not None:
                store.announce([record])
            self._check_replica(name)

        self._commit(name, [Change(key, decide)], finish)

    def _claim_port(self, number: int) -> None:
        """Create an object with the lowest port that no other has, together with an object of another kind."""
        if not self._stores:
            return
        name = self._rng.choice(sorted(self._stores))
        replica = self._stores[name].replica

        def creation(key: str) -> Change:
            return Change(key, lambda: successor(key, None, b"port %d" % len(replica.of_kind("ports")), UNIX_ZERO_S))

        port = creation(f"ports/{number}")._replace(reads_kind=True)
        self._commit(name, [port, creation(f"owners/{number}")], lambda _: self._check_replica(name))

    def _check_ports(self) -> None:
        ports = {record.name: record.value for record in self._etcd.values() if record.kind == "ports"}
        owners = {record.name: record.value for record in self._etcd.values() if record.kind == "owners"}
        if ports != owners:
            self._violations.append("a transaction was applied in part")
        if len(set(ports.values())) != len(ports):
            self._violations.append("two objects have the same port")

    def _commit(self, name: str, changes: list[Change], finish: Callable[[Outcome], None]) -> None:
        store = self._stores[name]
        steps = quorum.commit(changes, store.merge, self._own_guards[name], self._unix_s(name))
        self._drive(name, store, steps, finish)

    def _reconcile(self, name: str, store: SimulatedStore) -> None:
        if self._stores.get(name) is store:
            keys = sorted({*KEYS, *self._etcd})
            self._drive(
                name, store, quorum.promote(keys, store.replica, store.merge, self._unix_s(name)), lambda _: None
            )
            self.kernel.after(RECONCILE_S, self._reconcile, name, store)

    def _drive(self, name: str, store: SimulatedStore, steps: Steps, finish: Callable[[Outcome], None]) -> None:
        """Execute a protocol's steps as an agent's etcd client does, which repeats a call on another member."""

        def resume(result: Result) -> None:
            if self._stores.get(name) is store:
                try:
                    send(steps.send(result), 1)
                except StopIteration as finished:
                    finish(finished.value)

        def send(step: Step, attempt: int) -> None:
            self._calls += 1
            self._waiting[self._calls] = lambda result: resume(result._replace(uncertain=attempt > 1))
            self.network.send(name, ETCD, (self._calls, step))
            self.kernel.after(TIMEOUT_S, time_out, self._calls, step, attempt)

        def time_out(call: int, step: Step, attempt: int) -> None:
            if self._waiting.pop(call, None) is not None and self._stores.get(name) is store:
                send(step, attempt + 1) if attempt < TRIES else resume(Result(None))

        send(next(steps), 1)

    # --- etcd

    def _on_etcd_request(self, source: object, payload: Any) -> None:
        call, step = payload
        if isinstance(step, Scan):
            records = tuple(record for record in self._etcd.values() if record.kind == step.kind)
            self.network.send(ETCD, str(source), (call, Result(records)))
            return
        swapped = isinstance(step, Swap) and tuple(map(self._etcd.get, step.keys)) == step.old
        if swapped:
            self._store_in_etcd(step.new)
        self.network.send(ETCD, str(source), (call, Result(tuple(map(self._etcd.get, step.keys)), swapped)))

    def _store_in_etcd(self, records: Iterable[Record | None]) -> None:
        for record in filter(None, records):
            self._etcd[record.key] = record
            self._committed.add(record.value)
