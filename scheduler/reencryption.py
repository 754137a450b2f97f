"""Replace the ciphertexts of secrets in all workloads of a node after a key rotation, without restarting anything.

The agent computes the new ciphertexts, because the scheduler has no keys. Equal secrets get equal ciphertexts on all
nodes, so specifications that were equal stay equal.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from scheduler.components import Components
from scheduler.core.effects import Effects
from scheduler.core.records import put_job
from scheduler.model.events import Event
from scheduler.model.job import JobSpec
from scheduler.model.spec.files import Config, Secret


class ReencryptSecrets(Event, frozen=True, gc=False):
    """Replace ciphertexts in the workloads that this node writes. `replacements` maps the old ones to the new ones."""

    replacements: Mapping[bytes, bytes]

    def apply_to(self, spec: JobSpec) -> JobSpec:
        """Return the specification with the new ciphertexts, or `spec` itself if it has none of the old ones."""
        files = spec.files
        if not any(file.sealed in self.replacements for file in encrypted_files(spec)):
            return spec
        secrets = self._replace(files.secrets)
        configs = self._replace(files.configs)
        return replace(spec, files=replace(files, secrets=secrets, configs=configs))

    def _replace[File: (Secret, Config)](self, files: tuple[File, ...]) -> tuple[File, ...]:
        return tuple(replace(file, sealed=self.replacements.get(file.sealed, file.sealed)) for file in files)


def encrypted_files(spec: JobSpec) -> tuple[Secret | Config, ...]:
    return (*spec.files.secrets, *spec.files.configs)


def on_reencrypt_secrets(parts: Components, fx: Effects, event: ReencryptSecrets) -> None:
    """Rewrite this node's jobs, tasks and sites, and the services and schedules that it controls."""
    for job in parts.home.jobs.values():
        spec = event.apply_to(job.spec)
        if spec is not job.spec:
            job.record = replace(job.record, spec=spec)
            put_job(fx, job.record)
    # A range is not rewritten. `workloads` lists its old ciphertexts until it finishes a few seconds later.
    for local in parts.executor.individual_allocations().values():
        spec = event.apply_to(local.allocation.spec)
        if spec is not local.allocation.spec:
            local.allocation = replace(local.allocation, spec=spec)
            local.write(fx)
    parts.sites.replace_equivalent_specs(fx, event.apply_to)
    # As status updates, these writes lose to a user's concurrent change. The agent's next pass then repeats them.
    for service in parts.services.definitions.all():
        versions = tuple(replace(version, spec=event.apply_to(version.spec)) for version in service.versions)
        if service.keeper == parts.node and versions != service.versions:
            parts.services.definitions.write(fx, service.key, replace(service, versions=versions), status_only=True)
    for schedule in parts.schedules.definitions.all():
        if schedule.keeper != parts.node:
            continue
        spec = event.apply_to(schedule.spec)
        if spec is not schedule.spec:
            parts.schedules.definitions.write(fx, schedule.key, replace(schedule, spec=spec), status_only=True)
