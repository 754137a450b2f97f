"""Random graphs of calls run on the executor's state machine, with simulated workers, jobs and faults.

Each future and each item of a map must give the value of a local run, or an error that names its cause. The simulation
takes the place of the driver and of its threads. Run more seeds with FOFOCA_EXECUTOR_SEEDS=20000.
"""

import gc
import os
import random
import weakref
from collections import Counter
from concurrent.futures import CancelledError
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

import pytest

from fofoca.errors import DependencyFailed, JobFailed, OutOfMemory, ResultLost
from fofoca.functions.machine import model
from fofoca.functions.machine.graph import Graph
from fofoca.functions.machine.job_queue import JobQueue, resolve
from fofoca.functions.machine.model import Call, Content, Outcome, Source, Work
from fofoca.functions.machine.warm_queue import WarmQueue, remove_copy

SEEDS = int(os.environ.get("FOFOCA_EXECUTOR_SEEDS", "600"))
STEPS_MAX = 50_000
FAULTS = ("host", "storage", "cancel", "release", "time limit", "yield", "quota", "low disk", "failed start")


@dataclass(eq=False)
class Function:
    """One call. `kind` is small, large, slow, raise, crash, crash once or memory."""

    name: str
    kind: str
    inputs: list[Function]
    completions: int = 0
    is_reported: bool = False
    has_crashed: bool = False

    def apply(self, inputs):
        return repr((self.name, hash(tuple(inputs)))).encode()

    def local(self):
        if "_local" not in vars(self):
            self._local = self.apply([need.local() for need in self.inputs])
        return self._local


@dataclass(eq=False)
class Handle:
    """A future, or a batch with its iterator."""

    functions: list[Function]
    call: Call | None = None
    finishes: list[Outcome | None] = field(default_factory=list)
    pieces: list[model.Piece | None] = field(default_factory=list)
    is_batch: bool = False


class World:
    def __init__(self, seed):
        rng = self.rng = random.Random(seed)
        self.faults = {fault for fault in FAULTS if rng.random() < 0.4}
        self.graph = Graph()
        self.now = 0.0
        self.warm = [WarmQueue(self.graph, None, rng.choice([0.0, 2.0, 50.0])) for _ in range(2)]
        self.workers_max = rng.randint(1, 3)
        self.cold = JobQueue(self.graph, None, may_share=rng.random() < 0.7, retries=rng.choice([0, 2]))
        self.cold.capacity = 3
        self.threads = [self.program(), self.dispatcher()]
        self.is_program_running = True
        self.jobs = {}
        self.disks = {}
        """The archives of each warm worker whose task still exists, by the worker's job ID and by name."""
        self.stored = {}
        self.expendable = set()
        self.downloads = {}
        self.sources = weakref.WeakSet()
        self.warnings = []
        self.functions = []
        self.names = (f"archive-{number}" for number in range(1 << 30))

    def run(self):
        for _ in range(STEPS_MAX):
            if not self.threads:
                return
            thread = self.rng.choice(self.threads)
            self.now += self.rng.expovariate(20)
            if next(thread, "stopped") == "stopped":
                self.threads.remove(thread)
            self.perform()
        pytest.fail("A future or a worker waits forever.")

    def happens(self, fault, probability):
        return fault in self.faults and self.rng.random() < probability

    def new_job(self):
        job = SimpleNamespace(id=len(self.jobs) + 1, is_cancelled=False, is_finished=False, value=None)
        self.jobs[job.id] = job
        return job

    def new_source(self, **fields):
        source = Source(self, next(self.names), size_bytes=self.rng.choice([2 << 20, 200 << 20]), **fields)
        self.sources.add(source)
        return source

    # --- The driver

    def perform(self):
        while self.graph.actions:
            match self.graph.actions.pop(0):
                case model.Finish(handle, _, outcome):
                    handle.finishes.append(outcome and outcome._replace(content=Content()))
                    function = handle.functions[0]
                    function.is_reported = True
                    if outcome and not (outcome.error or handle.is_batch):
                        assert all(need.is_reported for need in function.inputs), "A result has overtaken its input."
                case model.Deliver(handle, _, number, piece):
                    assert number == len(handle.pieces)
                    handle.pieces.append(piece)
                case model.Warn(_, text):
                    self.warnings.append(text)
                case model.StartWorker(worker):
                    (queue,) = (queue for queue in self.warm if worker in queue.workers)
                    self.threads.append(self.worker(queue, worker))
                case model.Preserve(_, source):
                    if not (source.is_lost or source.path or self.store(source)):
                        self.download(source)
                case model.CancelJob(job):
                    job.is_cancelled = True
                    self.disks.pop(job.id, None)
                case model.Delete(source):
                    self.stored.pop(source.digest, None)

    def drop(self, source):
        if source.is_expendable:
            self.expendable.add(source.digest)

    def on_worker(self, source):
        for worker in list(source.workers):
            if worker.job.id in self.disks:
                return self.disks[worker.job.id][source.name]
            remove_copy(worker, source)
        return None

    def store(self, source):
        if not source.digest and not self.happens("quota", 0.5) and (archive := self.on_worker(source)):
            source.digest = source.name
            source.undelivered.clear()
            self.stored[source.digest] = archive
        return source.digest

    def read(self, source):
        """Return an archive, or None after recording that it is lost."""
        if source.digest not in self.stored:
            source.digest = ""
        return self.downloads.get(source.path) or self.on_worker(source) or self.stored.get(source.digest)

    def download(self, source):
        if archive := self.read(source):
            source.path = source.name
            self.downloads[source.path] = archive
        return archive

    # --- Warm workers

    def worker(self, queue, worker):
        worker.job = self.new_job()
        for _ in range(self.rng.randrange(4)):
            yield
            if not queue.is_wanted(worker):
                return
        if self.happens("failed start", 0.3):
            queue.failed_to_start(worker, JobFailed(worker.job.id, "failed", "no start"), is_permanent=False)
            return
        worker.is_placed = True
        queue.started()
        self.disks[worker.job.id] = {}
        reason = yield from self.serve(queue, worker)
        if worker.job.id in self.disks and reason != "time limit":  # Its parent process has survived.
            queue.stopping(worker, has_yielded=reason == "yield")
            yield
        self.disks.pop(worker.job.id, None)
        yield
        if reason in (None, "yield"):
            queue.left(worker)
        else:
            queue.lost(worker, (OutOfMemory if reason == "memory" else JobFailed)(worker.job.id, "failed", reason))

    def serve(self, queue, worker):
        while True:
            if self.happens("time limit", 0.05):
                queue.expire(worker)
            yield
            if reason := self.interruption(worker):
                return reason
            for name in queue.take_unused(worker):
                del self.disks[worker.job.id][name]
            step = queue.next_step(worker, self.now)
            if step is None:
                return None
            if isinstance(step, Call):
                del step
                if self.happens("yield", 0.1):
                    return "yield"
                if reason := (yield from self.execute(queue, worker)):
                    return reason

    def interruption(self, worker):
        if self.happens("host", 0.03):
            self.disks.pop(worker.job.id, None)
        if worker.job.id not in self.disks:
            return "lost"
        return "time limit" if worker.is_expiring and self.rng.random() < 0.1 else None

    def execute(self, queue, worker):
        call = worker.call
        work, positions, may_group = call.work, range(call.next, call.end), not call.losses
        inputs = self.gather(queue, worker, [need.content for need in call.needs])
        if inputs is None:
            queue.give_back(worker)
            return None
        group = []
        for position in positions:
            yield
            function = work.origin[position]
            if reason := self.interruption(worker) or self.crash(function):
                return reason
            if function.kind == "small" and work.first_item is not None and may_group:
                group.append(function)
                if position != positions[-1] and self.rng.random() < 0.7:
                    continue
            if group:
                values = [self.complete(member, inputs) for member in group]
                queue.received(worker, Outcome(values, content=Content(values[0]), calls=len(group)))
            if function not in group:
                queue.received(worker, self.warm_outcome(worker, function, inputs))
            group = []
            if function.kind == "raise" and not work.keep_going:
                break
        queue.finished(worker)
        if self.happens("low disk", 0.3):
            spilled = queue.spill(worker)
            self.perform()
            for source in spilled:
                remove_copy(worker, source)
        return None

    def gather(self, queue, worker, contents):
        for content in contents:
            if (source := content.large_source) and worker not in source.workers:
                archive = self.read(source)
                if archive is None:
                    return None
                self.disks[worker.job.id][source.name] = archive
                queue.add_copy(worker, source)
        disk = self.disks[worker.job.id]
        return [disk[content.source.name][content.member] if content.member else content.data for content in contents]

    def crash(self, function):
        if function.kind in ("crash", "memory") or (function.kind == "crash once" and not function.has_crashed):
            function.has_crashed = True
            return function.kind
        return None

    def complete(self, function, inputs):
        function.completions += 1
        return function.apply(inputs)

    def warm_outcome(self, worker, function, inputs):
        value = self.complete(function, inputs)
        if function.kind == "raise":
            return Outcome([], KeyError(function.name))
        if function.kind != "large" or worker.call.work.is_inline:
            return Outcome([value], content=Content(value))
        source = self.new_source(undelivered={"value"})
        self.disks[worker.job.id][source.name] = {"value": value}
        return Outcome([], content=Content(b"", source, "value"))

    # --- Jobs

    def dispatcher(self):
        while self.is_program_running or self.cold.backlog or self.cold.shipments:
            if shipment := self.cold.next_shipment(self.now):
                calls = [(call.work.origin[call.next], resolve(call.needs)) for call in shipment.calls]
                uploads = [blob for call in shipment.calls for blob in call.work.blobs]
                yield
                self.submit(
                    shipment, [(function, list(map(self.provide, needs))) for function, needs in calls], uploads
                )
                del calls, uploads
            del shipment
            if self.happens("quota", 0.2):
                for digest in self.expendable:
                    self.stored.pop(digest, None)
            if self.happens("storage", 0.01) and (results := [name for name in self.stored if self.stored[name]]):
                del self.stored[self.rng.choice(results)]
            yield

    def provide(self, need):
        if isinstance(need, Content):
            self.store(need.source)
            return (self.read(need.source) or {}).get(need.member)
        return self.jobs[need[0]].archive[need[1]] if isinstance(need, tuple) else need

    def submit(self, shipment, calls, uploads):
        if any(None in needs for _, needs in calls):
            self.cold.settle(shipment, [], 0, is_final=True)
            return
        for upload in uploads:
            self.stored[upload.digest] = {}
        for call in shipment.calls:
            self.graph.hold_uploads(call, uploads)
        self.cold.submitted(shipment, self.new_job())
        self.threads.append(self.job(shipment, calls))

    def job(self, shipment, calls):
        job = shipment.job
        needed = [self.jobs[need] for _, needs in calls for need in needs if isinstance(need, int)]
        while not all(other.is_finished for other in needed) and not job.is_cancelled:
            yield
        failed = [other for other in needed if other.value is None]
        outcomes = [] if failed or job.is_cancelled else (yield from self.task(shipment, calls))
        job.is_finished = True
        for _ in range(self.rng.randrange(6)):  # The results of jobs arrive in any order.
            yield
        if job.is_cancelled:
            self.cold.failed(shipment, None)
        elif failed:
            self.cold.failed(shipment, DependencyFailed(failed[0].id, "failed", ""))
        else:
            self.cold.finished(shipment, outcomes)

    def task(self, shipment, calls):
        job = shipment.job
        self.cold.started(shipment)
        source = self.new_source(job_id=job.id)
        source.digest = source.name
        job.archive = {"records": b""}
        outcomes = []
        for function, needs in calls:
            yield
            if reason := self.crash(function):
                outcomes.append(
                    Outcome([], (OutOfMemory if reason == "memory" else JobFailed)(job.id, "failed", reason))
                )
                break
            if function.kind == "slow" and len(calls) > 1:
                reported = [] if any(outcome.content.member for outcome in outcomes) else outcomes
                self.cold.settle(shipment, reported, len(outcomes) + 1, is_final=False)
                yield
            value = self.complete(
                function, [self.jobs[need].value if isinstance(need, int) else need for need in needs]
            )
            if function.kind == "raise":
                outcomes.append(Outcome([], KeyError(function.name), 0.001))
            elif function.kind == "large":
                job.archive[function.name] = value
                source.undelivered.add(function.name)
                outcomes.append(Outcome([], None, 0.001, Content(b"", source, function.name)))
            else:
                outcomes.append(Outcome([value], None, 0.001, Content(value, source)))
            if function.kind == "slow":
                break
        if any(outcome.error for outcome in outcomes) or job.is_cancelled:
            source.job_id = 0
        else:
            job.value = value
        source.unreleased = len(outcomes)
        self.stored[source.digest] = job.archive
        return outcomes

    # --- The user's program

    def add_call(self, futures):
        rng = self.rng
        needs = rng.sample(futures, min(len(futures), rng.choice([0, 0, 1, 1, 2, 4])))
        queue = rng.choice([*self.warm, self.warm[0], self.cold, self.cold])
        is_batch = queue is not self.cold and rng.random() < 0.3
        functions = []
        for _ in range(rng.randint(1, 12) if is_batch else 1):
            kinds = ["small", "large", "slow", "raise", "crash", "crash once", "memory"]
            (kind,) = rng.choices(kinds, [30, 20, 2, 1, 1, 1, 1])
            functions.append(Function(f"f{len(self.functions)}", kind, [need.functions[0] for need in needs]))
            self.functions.append(functions[-1])
        handle = Handle(functions, is_batch=is_batch)
        work = Work(functions[0].name, [b""], "key", origin=functions, keep_going=rng.random() < 0.5)
        handle.call = Call(work, [need.call.value for need in needs], future=handle, end=len(functions))
        if is_batch:
            handle.call.batch, handle.call.work = handle, work._replace(first_item=0)
        if queue is self.cold:
            handle.argument = f"argument-{functions[0].name}"
            handle.call.work = work._replace(blobs=[self.new_source(digest=handle.argument)])
            handle.call.queue = queue
            self.graph.add(handle.call)
        else:
            queue.add(handle.call, self.workers_max)
        return handle

    def program(self):
        rng = self.rng
        handles, finished = [], []
        for _ in range(rng.randint(1, 40)):
            handles.append(self.add_call([handle for handle in handles if not handle.is_batch]))
            if self.happens("cancel", 0.1):
                self.graph.cancel(rng.choice(handles).call)
            if self.happens("release", 0.1) and not (released := rng.choice(handles)).is_batch:
                self.graph.release(released.call.value)
            if rng.random() < 0.25:
                handles.remove(dropped := rng.choice(handles))
                finished.append(dropped)
                if rng.random() < 0.5:
                    yield from self.check(dropped)
                dropped.call = None
            for _ in range(rng.choice([0, 0, 1, 20])):
                yield
        for handle in rng.sample(handles, len(handles)):
            yield from self.check(handle)
        while not all(handle.finishes for handle in finished):
            yield
        assert all(len(handle.finishes) == 1 for handle in (*handles, *finished))
        self.is_program_running = False
        for queue in self.warm:
            queue.close()

    def check(self, handle):
        while not handle.finishes:
            yield
        if handle.is_batch:
            results = []
            for piece in handle.pieces[:-1]:
                assert piece.skip == 0
                values = [(yield from self.load(piece.large))] if piece.large else piece.outcome.values
                results += [piece.outcome.error] * piece.calls if piece.outcome.error else values
            assert handle.pieces[-1] is None
        elif (outcome := handle.finishes[0]) is None or outcome.error:
            results = [outcome.error if outcome else CancelledError()]
            if hasattr(handle, "argument"):
                assert handle.call.job is None or handle.argument not in self.expendable, "A rerun needs the argument."
        elif handle.call.value.is_released:
            return
        else:
            results = outcome.values or [(yield from self.load(handle.call.value))]
        for function, result in zip(handle.functions, results, strict=True):
            if isinstance(result, BaseException):
                assert self.is_explained(result, function, handle), f"{function.name} raised {result!r}"
            else:
                assert result == function.local(), f"{function.name} has a wrong value"

    def load(self, value):
        while True:
            if error := self.graph.demand(value, for_program=True):
                return error
            if value.call is None and not value.content.member:
                return value.content.data
            if value.call is None and (archive := self.download(value.content.source)):
                self.graph.mark_read(value)
                return archive[value.content.member]
            yield

    def is_explained(self, error, function, handle):
        """Return whether a call's own behaviour, that of its inputs, or a fault of this run has caused an error."""
        kinds = {member.kind for member in handle.functions[: handle.functions.index(function) + 1]}
        match error:
            case CancelledError():
                return "cancel" in self.faults
            case KeyError():
                return "raise" in kinds and (error.args == (function.name,) or handle.is_batch)
            case ResultLost():
                return bool(self.faults & {"host", "storage", "release"})
            case DependencyFailed() if error.__cause__ is None or isinstance(error.__cause__, DependencyFailed):
                return bool(function.inputs) and "cancel" in self.faults
            case DependencyFailed():
                return bool(function.inputs)
            case OutOfMemory():
                return any(member.kind == "memory" for member in handle.functions)
            case JobFailed():
                return bool(kinds & {"crash", "crash once"} or self.faults & {"host", "time limit", "failed start"})
        return False


@pytest.mark.parametrize("first_seed", range(0, SEEDS, 200))
def test_each_call_gives_its_local_value_or_an_error_with_a_cause(first_seed):
    for seed in range(first_seed, first_seed + 200):
        try:
            check_seed(seed)
        except BaseException as error:
            error.add_note(f"The seed is {seed}.")
            raise


def check_seed(seed):
    world = World(seed)
    world.run()
    assert not any(queue.workers or queue.backlog for queue in world.warm)
    assert not world.cold.backlog_bytes
    repetitions = Counter(text for text in world.warnings if text.startswith("The finished call"))
    if not world.faults & {"host", "storage"}:
        assert not repetitions
        assert {function.completions for function in world.functions} <= {0, 1}
    assert sum(max(0, function.completions - 1) for function in world.functions) <= repetitions.total()
    world.graph = world.warm = world.cold = None
    assert not world.sources or (gc.collect() and not world.sources)


def test_simulation_finds_a_value_that_is_repeated_by_the_index_of_its_record(monkeypatch):
    def by_record(graph, call, position, value, original):
        return original(graph, call, call.deliveries if call.batch else position, value)

    faulty = partial(by_record, original=Graph._recipe)
    monkeypatch.setattr(Graph, "_recipe", lambda *arguments: faulty(*arguments))
    with pytest.raises(AssertionError, match="wrong value"):  # noqa: PT012
        for seed in range(SEEDS):
            World(seed).run()


def test_failed_dependency_waits_for_its_cause_but_not_for_other_inputs():
    graph = Graph()
    failing, slow = (Call(value=model.Value(job_id=job_id, has_own_job=True)) for job_id in (1, 2))
    dependent = Call(needs=[failing.value, slow.value])
    for call in (failing, slow, dependent):
        graph.add(call)
        graph.check_inputs(call)
    graph.report(dependent, [Outcome([], DependencyFailed(1, "failed", ""))])
    assert not dependent.is_finished
    graph.report(failing, [Outcome([], KeyError("cause"))])
    assert dependent.value.error.__cause__ is failing.value.error
    late = Call(needs=[dependent.value])
    graph.check_inputs(late)
    assert (late.value.error.state, late.value.error.__cause__) == ("cancelled", failing.value.error)
