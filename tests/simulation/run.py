"""Run plans on simulated clusters, each in a process of its own."""

import gc
import importlib
import multiprocessing
import pkgutil
import signal
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection, wait

import trio

from sim.checks.guarantees import Violation
from tests.simulation import checks, statements
from tests.simulation.checks import ending
from tests.simulation.checks.registry import CHECKS, Evidence
from tests.simulation.cluster import Cluster, simulate
from tests.simulation.edges.tripwire import RESPONSE, STEPS
from tests.simulation.planted import PlantedFault
from tests.simulation.scenarios.player import SCENARIO_CHECKS, play
from tests.simulation.scenarios.table import Scenario
from tests.simulation.workload import faults, sleepers, thresholds
from tests.simulation.workload.plan import RANDOM, Fault, Plan, Request
from tests.simulation.workload.session import WAIT_S_MAX, Session, host_spec

for _module in pkgutil.iter_modules(checks.__path__, f"{checks.__name__}."):
    importlib.import_module(_module.name)  # This registers its checks.

CPU_S_MAX = 120
SLOW_RESPONSE_S = 1.0
"""After this time, a random plan's next step begins although a request has no response yet."""
COMPLETES = "simulation_completes"
CHECK_NAMES = (
    COMPLETES,
    *CHECKS,
    *SCENARIO_CHECKS,
    sleepers.RETURN_CHECK,
    *(check.__name__ for check in (ending.cluster_recovers, *ending.CONDITIONS)),
)
COUNTED = (*CHECK_NAMES, *(f"interrupted_{step}" for step in (*STEPS, RESPONSE)))
"""The situations that the fixed seeds must bring about."""


@dataclass
class Outcome:
    plan: Plan | Scenario
    violations: list[Violation]
    digest: str = ""
    cpu_s: float = 0.0
    successful_routes: frozenset[str] = frozenset()
    trace: list[str] = field(default_factory=list)
    judged: Counter[str] = field(default_factory=Counter)


def run_plans(
    plans: Iterable[Plan | Scenario], processes: int = 1, *, traced: bool = False, planted: PlantedFault | None = None
) -> Iterator[Outcome]:
    """Yield the outcomes as they arrive. A new process keeps caches and thresholds from affecting the next plan."""
    context = multiprocessing.get_context("fork")
    running = {}

    def next_outcome() -> Outcome:
        reader = wait(list(running))[0]
        process, plan = running.pop(reader)
        with reader:
            try:
                return reader.recv()
            except EOFError:
                return Outcome(plan, [Violation(0.0, COMPLETES, f"it was killed, or used {CPU_S_MAX} s of CPU time")])
            finally:
                process.join()

    for plan in plans:
        reader, writer = context.Pipe(duplex=False)
        process = context.Process(target=_run_child, args=(plan, writer, traced, planted), daemon=True)
        process.start()
        writer.close()
        running[reader] = (process, plan)
        if len(running) == processes:
            yield next_outcome()
    while running:
        yield next_outcome()


def _run_child(plan: Plan | Scenario, writer: Connection, traced: bool, planted: PlantedFault | None) -> None:
    gc.set_threshold(200_000)
    signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
    try:
        if planted is not None:
            planted.plant()
        if isinstance(plan, Scenario):
            outcome = _run_scenario(plan, traced)
        else:
            thresholds.apply(plan.thresholds)
            outcome = simulate(plan.seed, partial(_run_plan, plan, traced))
    except Exception:  # noqa: BLE001 (the parent prints it)
        outcome = Outcome(plan, [Violation(0.0, COMPLETES, traceback.format_exc())])
    outcome.cpu_s = time.process_time()
    statements.save()
    writer.send(outcome)


def _run_scenario(scenario: Scenario, traced: bool) -> Outcome:
    player = play(scenario)
    history = player.history
    trace = _merged_with_logs(player.trace, player.cluster, history.start_unix_s) if traced else []
    return Outcome(scenario, history.violations, player.cluster.trace_digest(), trace=trace, judged=history.judged)


async def _run_plan(plan: Plan, traced: bool, cluster: Cluster) -> Outcome:
    machines = [*plan.machines.values(), *[sleepers.MACHINE] * plan.sleepers]
    await cluster.start([host_spec(plan, machine) for machine in machines], ha=plan.ha)
    session = Session(cluster, plan)
    if plan.sleepers:
        await sleepers.begin(session)
    await _perform_steps(session)
    session.history.plan_end_unix_s = time.time()
    await ending.finish(session)
    _judge(Evidence(session))
    if plan.sleepers and not session.history.violations:
        await sleepers.return_after_a_year(session)
    violations = sorted(session.history.violations, key=lambda violation: violation.at_s)
    routes = frozenset(exchange.request.route for exchange in session.history.successes(".*"))
    trace = _trace(session) if traced else []
    return Outcome(
        plan, violations, cluster.trace_digest(), successful_routes=routes, trace=trace, judged=session.history.judged
    )


def _judge(evidence: Evidence) -> None:
    history = evidence.history
    history.judged[COMPLETES] += 1
    for name, (check, workloads) in CHECKS.items():
        if workloads and evidence.plan.workload not in workloads:
            continue
        try:
            verdicts = list(check(evidence))
        except Exception:  # noqa: BLE001 (a violation can break the assumptions of another check)
            history.report(COMPLETES, traceback.format_exc())
            continue
        history.judged[name] += len(verdicts)
        if first := min(filter(None, verdicts), default=None):
            history.report(name, first[1], first[0])


async def _perform_steps(session: Session) -> None:
    async def perform(request: Request, done: trio.Event) -> None:
        await session.perform(request)
        done.set()

    async with trio.open_nursery() as nursery:
        for step in session.plan.steps:
            await trio.sleep(step.pause_s)
            if isinstance(step, Fault):
                nursery.start_soon(faults.inject, session, step)
                await trio.sleep(0.001)
                continue
            if step.when_idle:
                await session.wait_until_idle()
            if session.plan.workload != RANDOM:
                await session.perform(step)
                continue
            done = trio.Event()
            nursery.start_soon(perform, step, done)
            with trio.move_on_after(2 * WAIT_S_MAX if step.waits else SLOW_RESPONSE_S):
                await done.wait()


def _trace(session: Session) -> list[str]:
    history = session.history
    lines = [(exchange.sent_unix_s, f"{exchange} {exchange.request.body or ''}") for exchange in history.exchanges]
    for outage in history.outages:
        lines += [(outage.start_unix_s, f"{outage.fault} begins"), (outage.end_unix_s, f"{outage.fault} ends")]
    for run in session.cluster.runs():
        lines.append((run.started_unix_s, f"container {run.name} starts on {run.host}"))
        if run.stopped_unix_s < history.plan_end_unix_s:
            lines.append((run.stopped_unix_s, f"container {run.name} is stopped"))
        if run.ended_unix_s is not None:
            lines.append((run.ended_unix_s, f"container {run.name} exits with {run.exit and run.exit.exit_code}"))
    return _merged_with_logs(lines, session.cluster, history.start_unix_s)


def _merged_with_logs(lines: list[tuple[float, str]], cluster: Cluster, start_unix_s: float) -> list[str]:
    lines = [(line.unix_s, f"{line.host} {line.message}") for line in cluster.logs] + lines
    return [f"{unix_s - start_unix_s:9.3f}  {text}" for unix_s, text in sorted(lines, key=lambda line: line[0])]
