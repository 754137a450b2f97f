"""Compare the scheduler's CPU time with and without a per-user limit, for a long queue of many users.

One node's real state machines run in virtual time. Each user may run one job, and the node has more cores than there
are users, so the limit blocks every pending job. The run without the limit has exactly one core per user, so both runs
start the same number of jobs. The target is a ratio of at most 1.5.
"""

import argparse
import gc
import os
import time

from scheduler.model.config import SchedulerConfig
from scheduler.model.events import SetSetting, SubmitJob, SubmitJobs
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.settings import User
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines

REQUEST = Resources(1000, 1 << 20)
BUSY_FROM_S = 100.0
RUN_S = 10.0


class Queue(Machines):
    """A node whose first jobs finish one after another, starting long after all jobs have been submitted."""

    def __init__(self, users: int, *, limited: bool) -> None:
        self.started = 0
        self.users = users
        self.host = Host("n1", 1, REQUEST * (users + 10 * limited), config=SchedulerConfig(history_jobs=100))
        super().__init__([self.host], ["n1"], Links())
        self.start_all()
        self.kernel.run_until(10.0)
        if limited:
            self.post(
                self.host, SetSetting("user/*", User(resources_max={"cpu": REQUEST.cpu_milli / 1000}), self.unix_s)
            )

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        self.started += 1
        return BUSY_FROM_S + RUN_S * self.started / self.users if self.started <= self.users else RUN_S

    def submit(self, jobs: int) -> None:
        specs = [
            JobSpec("job", ("run",), REQUEST, time_limit_s=3600.0 * (1 + index % 3))
            for index in range(jobs // self.users)
        ]
        for user in range(self.users):
            self.post(
                self.host, SubmitJobs(tuple(SubmitJob(f"u{user}", spec, self.unix_s) for spec in specs), self.unix_s)
            )
            self.kernel.run_until(self.kernel.now + 0.01)


def measure(jobs: int, users: int, rounds: int, *, limited: bool) -> tuple[float, float]:
    """Return the CPU microseconds per submitted job and per started job."""
    gc.collect()
    queue = Queue(users, limited=limited)
    began = time.process_time()
    queue.submit(jobs)
    submit_s = time.process_time() - began
    queue.kernel.run_until(BUSY_FROM_S + 10)
    began = time.process_time()
    before = queue.started
    queue.kernel.run_until(queue.kernel.now + rounds * RUN_S)
    return 1e6 * submit_s / jobs, 1e6 * (time.process_time() - began) / (queue.started - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--users", type=int, default=500)
    parser.add_argument("--rounds", type=int, default=3, help="Number of jobs that each user starts while measuring.")
    options = parser.parse_args()
    gc.disable()  # Full collections would dominate both runs.
    plain, limited = (
        measure(options.jobs, options.users, options.rounds, limited=limited) for limited in (False, True)
    )
    print(f"{options.jobs} pending jobs, {options.users} users, load average {os.getloadavg()[0]:.1f}")
    for name, without, within in zip(("submission", "start"), plain, limited, strict=True):
        print(
            f"CPU per {name}: {without:.0f} us without the limit, {within:.0f} us with it, ratio {within / without:.2f}"
        )


if __name__ == "__main__":
    main()
