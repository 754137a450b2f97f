"""What users are told of tasks on nodes without containers: no image is used there, and the address is the host's."""

from __future__ import annotations

from collections.abc import Iterable

from node.api.framework.services import Services
from node.base.config.sections import split_address
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import JobWarning, WarningCode
from scheduler.model.spec.user import HOST_IMAGE
from scheduler.placement.requirements import FAILOVER_LABEL, PLAIN_PROCESSES, RUNTIME

NAMED_MAX = 5


def image_warnings(services: Services, specs: Iterable[JobSpec]) -> list[JobWarning]:
    """Return, once for each image, that it will not be used on some or all of the nodes that could take its job."""
    warnings: dict[str, JobWarning] = {}
    for spec in filter(_has_image, specs):
        runtimes = services.jobs.machine.runtimes(spec)
        if PLAIN_PROCESSES in runtimes:
            which = "the eligible nodes" if len(runtimes) == 1 else "some eligible nodes"
            warnings[spec.image] = _ignored(spec, f"{which} have")
    return list(warnings.values())


def ignored_image(services: Services, spec: JobSpec, nodes: Iterable[str]) -> list[str]:
    """Return the warning that names those of a job's nodes that don't use its image; none if all do."""
    plain = sorted(name for name in set(nodes) if has_no_containers(services, name)) if _has_image(spec) else []
    if not plain:
        return []
    return [str(_ignored(spec, f"{abbreviate_list(plain, NAMED_MAX)} {'has' if len(plain) == 1 else 'have'}"))]


def has_no_containers(services: Services, name: str) -> bool:
    """Whether a node runs plain processes. A stand-in's report says nothing of the host that it stands in for."""
    node = services.jobs.machine.node_status(name)
    labels = dict(node.report.labels) if node is not None and node.report is not None else {}
    return labels.get(RUNTIME) == PLAIN_PROCESSES and FAILOVER_LABEL not in labels


def host_addresses(services: Services, name: str) -> list[str]:
    """Return the address at which a node is reached, if it is known."""
    address = services.address if name == services.node else services.peers.address_of(name)
    return [split_address("address", address)[0]] if address else []


def _has_image(spec: JobSpec) -> bool:
    return spec.image not in ("", HOST_IMAGE)


def _ignored(spec: JobSpec, nodes_have: str) -> JobWarning:
    text = f"image {spec.image} is ignored: {nodes_have} no container support, so the job uses the host's programs"
    return JobWarning(text, WarningCode.IMAGE_IGNORED)
