"""Reduce a failing fault simulation to a small plan that violates the same guarantee.

The search uses delta debugging (Zeller and Hildebrandt, TSE 2002) on the plan's faults and client requests. It then
tries to remove features, link faults, array tasks and nodes. A simplification is kept if the same guarantee is still
violated. Simulations are deterministic, so the same plan always shrinks to the same result.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from msgspec.structs import replace as replace_fields

from scheduler.model.job import ArrayRange, JobKind
from sim.faults.plan import ClientRequest, Fault, Plan
from sim.faults.world import WorldResult, run_world
from sim.network import Link

RUNS_MAX = 500
TRACE_SHOWN = 160

Step = Fault | ClientRequest


@dataclass(frozen=True)
class Shrunk:
    """The result of the smallest failing plan that was found, and the number of simulations that the search ran."""

    result: WorldResult
    guarantee: str
    steps_before: int
    runs: int

    @property
    def steps(self) -> int:
        return _steps(self.result.plan)


def shrink(broken: WorldResult, runs_max: int = RUNS_MAX) -> Shrunk:
    """Search for the smallest plan that reproduces the first violated guarantee in `broken`.

    Raises ValueError if `broken` has no violations.
    """
    if broken.passed:
        raise ValueError(f"Cannot shrink seed {broken.plan.seed}: it violated no guarantee.")
    search = _Search(broken, runs_max)
    previous_size = -1
    while search.size() != previous_size:
        previous_size = search.size()
        search.round()
    result = run_world(broken.plan.seed, plan=search.plan, traced=True)
    return Shrunk(result, search.guarantee, _steps(broken.plan), search.runs)


def remove_chunks[T](items: Callable[[], Sequence[T]], try_keeping: Callable[[list[T]], bool]) -> None:
    """Remove chunks of items, halving the chunk size after each pass.

    `items` returns the current items. `try_keeping` returns whether it has replaced them with the given ones.
    """
    chunk_size = max(len(items()), 1)
    while chunk_size:
        start = 0
        current = items()
        while start < len(current):
            if not try_keeping([*current[:start], *current[start + chunk_size :]]):
                start += chunk_size
            current = items()
        chunk_size //= 2


class _Search:
    """Holds the smallest failing plan so far. A candidate replaces it if it violates the same guarantee."""

    def __init__(self, broken: WorldResult, runs_max: int) -> None:
        self.plan = broken.plan
        self.guarantee = broken.violations[0].guarantee
        self.runs = 0
        self._runs_max = runs_max

    def size(self) -> int:
        """Return a measure of the plan's size, which is used to detect progress."""
        plan = self.plan
        array_tasks = sum(len(request.spec.array) for request in plan.requests if request.spec and request.spec.array)
        return _steps(plan) + len(plan.nodes) + len(plan.slow) + len(plan.features.names()) + array_tasks

    def round(self) -> None:
        """Try every way of simplifying the failing plan once."""
        self._remove_chunks(lambda plan: plan.faults, lambda plan, remaining: replace(plan, faults=tuple(remaining)))
        self._remove_chunks(lambda plan: range(len(plan.requests)), _keep_requests)
        for candidates in (_fewer_features, _smaller_arrays, _fewer_nodes):
            self._simplify(candidates)

    def _try_plan(self, plan: Plan) -> bool:
        if plan == self.plan or self.runs >= self._runs_max:
            return False
        self.runs += 1
        violations = run_world(plan.seed, plan=plan).violations
        if any(violation.guarantee == self.guarantee for violation in violations):
            self.plan = plan
            return True
        return False

    def _remove_chunks[T](self, parts: Callable[[Plan], Sequence[T]], keep: Callable[[Plan, list[T]], Plan]) -> None:
        remove_chunks(lambda: parts(self.plan), lambda remaining: self._try_plan(keep(self.plan, remaining)))

    def _simplify(self, candidates: Callable[[Plan], Iterator[Plan]]) -> None:
        """Repeatedly adopt the first simpler plan that still violates the guarantee."""
        while any(self._try_plan(plan) for plan in candidates(self.plan)):
            pass


def _steps(plan: Plan) -> int:
    return len(plan.faults) + len(plan.requests)


def _keep_requests(plan: Plan, remaining: list[int]) -> Plan:
    """Keep only the requests at the given indexes, and drop actions and dependencies that refer to removed jobs.

    A service keeps its cancellation. It would otherwise run forever, which is also a violation.
    """
    cancellations = {
        index for index, request in enumerate(plan.requests) if request.of in remaining and _ends_service(plan, request)
    }
    new_indexes: dict[int, int] = {}
    requests: list[ClientRequest] = []
    for old_index in sorted({*remaining, *cancellations}):
        request = plan.requests[old_index]
        if request.of is None or request.of in new_indexes:
            new_indexes[old_index] = len(requests)
            target = None if request.of is None else new_indexes[request.of]
            after = tuple(
                (kind, new_indexes[dependency]) for kind, dependency in request.after if dependency in new_indexes
            )
            requests.append(replace(request, of=target, after=after))
    return replace(plan, requests=tuple(requests))


def _ends_service(plan: Plan, request: ClientRequest) -> bool:
    spec = plan.requests[request.of].spec if request.of is not None else None
    return spec is not None and spec.kind is JobKind.SERVICE and request.act == "cancel"


def _fewer_features(plan: Plan) -> Iterator[Plan]:
    """Yield plans with one kind of fault disabled."""
    yield replace(plan, link=Link())
    if plan.slow:
        yield replace(plan, slow=())
    for name in plan.features.names():
        yield replace(plan, features=replace(plan.features, **{name: False}))


def _smaller_arrays(plan: Plan) -> Iterator[Plan]:
    """Yield plans in which one array is shortened or replaced by a single task."""
    for index, request in enumerate(plan.requests):
        spec = request.spec
        if spec is not None and spec.array is not None:
            shorter = (None, *(ArrayRange(0, last) for last in (1, 3) if last + 1 < len(spec.array)))
            for array in shorter:
                simpler = replace(request, spec=replace_fields(spec, array=array))
                yield replace(plan, requests=(*plan.requests[:index], simpler, *plan.requests[index + 1 :]))


def _fewer_nodes(plan: Plan) -> Iterator[Plan]:
    """Yield the plan without its last node, if no fault or request refers to that node."""
    last = plan.nodes[-1]
    referenced_nodes = {name for fault in plan.faults for name in fault.nodes}
    referenced_nodes |= {request.home for request in plan.requests}
    if len(plan.nodes) > 1 and last not in referenced_nodes:
        homes = tuple(name for name in plan.homes if name != last)
        slow = tuple(name for name in plan.slow if name != last)
        if homes:
            fewer = replace(plan, nodes=plan.nodes[:-1], homes=homes, slow=slow)
            yield replace(fewer, capacities=plan.capacities[:-1], labels=plan.labels[:-1])


def format_shrunk(shrunk: Shrunk) -> str:
    return "\n".join(_lines(shrunk))


def _lines(shrunk: Shrunk) -> Iterator[str]:
    plan = shrunk.result.plan
    yield (
        f"{shrunk.steps} of {shrunk.steps_before} steps still break '{shrunk.guarantee}' ({shrunk.runs} simulations "
        "run)"
    )
    yield f"nodes: {', '.join(plan.nodes)}; homes: {', '.join(plan.homes)}; faults until {plan.fault_phase_s:g} s"
    yield f"features: {', '.join(plan.features.names()) or 'none'}; links: {plan.link}"
    steps = [(step.at_s, describe_step(step, number)) for number, step in _numbered(plan)]
    yield from (f"{at_s:9.3f}  {text}" for at_s, text in sorted(steps))
    yield "trace:"
    yield from _excerpt(shrunk.result, shrunk.guarantee)


def _numbered(plan: Plan) -> Iterator[tuple[int, Step]]:
    yield from enumerate(plan.faults)
    yield from enumerate(plan.requests)


def describe_step(step: Step, number: int) -> str:
    if isinstance(step, Fault):
        return f"{step.kind} of {', '.join(step.nodes)} for {step.lasts_s:g} s, at step {step.steps}"
    if step.spec is None:
        return f"{step.act} the job of request {step.of}"
    spec = step.spec
    facts = [f"request {number}: submit {spec.name} to {step.home}", f"{spec.request.cpu_milli} mCPU"]
    facts.append(spec.kind.name.lower())
    if spec.array is not None:
        facts.append(f"array of {len(spec.array)}")
    if spec.gang is not None:
        facts.append(f"gang of {spec.gang.nodes}")
    facts += [f"after {kind.name.lower()} of request {of}" for kind, of in step.after]
    return ", ".join(facts)


def _excerpt(result: WorldResult, guarantee: str) -> Iterator[str]:
    """Yield the trace up to the first violation of the guarantee. The middle of a long trace is omitted."""
    first = next(violation for violation in result.violations if violation.guarantee == guarantee)
    lines = [line for line in result.trace if float(line.split(maxsplit=1)[0]) <= first.at_s]
    omitted = len(lines) - TRACE_SHOWN
    if omitted > 0:
        lines[TRACE_SHOWN // 2 : -TRACE_SHOWN // 2] = [f"           ... {omitted} lines omitted ..."]
    yield from lines
    yield f"{first}"
