"""Compare the memory of running agents with their real ledgers."""

import trio

from scheduler.core.records import JOBS, TASKS, Rows
from sim.checks.durability import difference_errors, durable_state, restored_state
from sim.checks.guarantees import writer_errors
from tests.simulation.cluster import Host, Unreachable

READ_S_MAX = 1.0


async def ledger_errors(host: Host) -> list[str] | None:
    """Return the differences, or None if the ledger is unavailable or the agent made a decision during the read."""
    driver = host.parts.driver

    async def read() -> Rows | None:
        with trio.move_on_after(READ_S_MAX):
            await driver.flush()
            return await driver._ledger.load()
        return None

    state = durable_state(driver.machine)
    try:
        rows = await host.call(read)
    except Unreachable:
        return None
    if rows is None or durable_state(driver.machine) != state:
        return None
    number = driver.machine._parts.view.get(host.name).number
    jobs = {int(key.partition(".")[0]) for table in (JOBS, TASKS) for key in rows.get(table, ())}
    # A restored ledger lists the spans of the IDs that it has taken over from other nodes.
    adopted = [timeline for timeline in driver.machine._parts.home.job_ids.timelines if timeline.number]
    own_jobs = (job for job in jobs if not any(timeline.covers(job) for timeline in adopted))
    errors = list(writer_errors(number, own_jobs))
    errors += difference_errors(state, restored_state(driver.machine, rows))
    return [f"{host.name}: {error}" for error in errors]
