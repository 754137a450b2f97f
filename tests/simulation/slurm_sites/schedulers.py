"""Run a recorded workload on the agents' scheduler state machines, which is much faster than running whole agents."""

from collections import defaultdict
from math import inf

import msgspec

from fofoca_cli.slurm import settings_writer
from fofoca_cli.slurm.job_listing import state_of
from node.api.schema.job_schema import read_submission
from scheduler.model.events import Event, SetSetting, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.task import AllocationId, Result
from sim.agents.machines import Host, Links, Machines
from tests.simulation.slurm_sites.inputs import IDLE_S, capacities, home_of, imported_settings, request_body
from tests.simulation.slurm_sites.workloads import Attempt, Job

ORIGIN_S = 30.0
"""The start of the workload. By then, the cluster has a queue leader and all nodes have the settings."""


class _Site(Machines):
    unix_began_s = 1.8e9

    def __init__(self, site: str, seed: int) -> None:
        hosts = [Host(f"n{number}", number, size) for number, size in enumerate(capacities(site), 1)]
        super().__init__(hosts, [host.name for host in hosts], Links(seed=seed))
        self.job_ids: list[int] = []
        self._attempts: dict[int, dict[int, Attempt]] = defaultdict(dict)
        self._last_end_s = 0.0
        self.start_all()
        for (kind, name), fields in imported_settings(site).items():
            self.post(hosts[0], SetSetting(f"{kind}/{name}", settings_writer.checked(kind, name, fields), self.unix_s))

    @property
    def is_idle(self) -> bool:
        return self.kernel.now > self._last_end_s + IDLE_S and not any(host.running for host in self.hosts.values())

    def submit(self, job: Job) -> None:
        spec = read_submission(msgspec.json.encode(request_body(job)))
        self.post(self.hosts[home_of(job)], SubmitJob(job.user, spec, self.unix_s))

    def on_response(self, response: object, event: Event) -> None:
        if isinstance(event, SubmitJob):
            self.job_ids.append(response)

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        attempt = self._attempts[id_.job].setdefault(id_.attempt, Attempt(self.kernel.now - ORIGIN_S, inf, ""))
        attempt.nodes = f"{attempt.nodes},{host.name}".lstrip(",")
        run_s, exit_code = map(float, spec.argv[1:])
        result = Result(exit_code=int(exit_code)) if run_s <= spec.time_limit_s else Result(signal=15, timed_out=True)
        self.kernel.after(min(run_s, spec.time_limit_s), self._end, host, id_, result)
        return inf  # The base class would always exit with 0.

    def on_task_ended(self, host: Host, id_: AllocationId, result: Result) -> None:
        self._last_end_s = self.kernel.now
        self._attempts[id_.job][id_.attempt].end_s = self.kernel.now - ORIGIN_S

    def outcome(self, job: Job, job_id: int) -> Job:
        view = self.hosts[home_of(job)].agent.job(job_id)
        timed_out = any(task.result and task.result.timed_out for task in view.tasks)
        was_preempted = any(task.preempted_unix_s for task in view.tasks)
        state = state_of(view.state.value, {"timed_out": timed_out}, False, was_preempted)
        return msgspec.structs.replace(job, state=state, attempts=list(self._attempts[job_id].values()))


def run_on_schedulers(site: str, seed: int, recorded: list[Job]) -> list[Job]:
    """Return the recorded jobs with the outcomes that they have in Fofoca."""
    cluster = _Site(site, seed)
    for job in recorded:
        cluster.kernel.run_until(ORIGIN_S + job.submit_s)
        cluster.submit(job)
    while not cluster.is_idle:
        cluster.kernel.run_until(cluster.kernel.now + IDLE_S)
    return [cluster.outcome(job, job_id) for job, job_id in zip(recorded, cluster.job_ids, strict=True)]
