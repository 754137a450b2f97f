"""Warnings and addresses for tasks on nodes without containers, which ignore the image and use the host's address."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from node.api.framework.services import Services
from node.api.schema.job_schema import JobBody
from node.config.addresses import split_address
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import JobWarning, WarningCode
from scheduler.model.spec.user import HOST_IMAGE
from scheduler.placement.requirements import FAILOVER_LABEL, PLAIN_PROCESSES, RUNTIME

NAMED_MAX = 5


def image_warnings(services: Services, specs: Iterable[JobSpec]) -> list[JobWarning]:
    """Return one warning for each image that some or all eligible nodes would ignore."""
    warnings: dict[str, JobWarning] = {}
    for spec in filter(_has_image, specs):
        runtimes = services.jobs.machine.runtimes(spec)
        if PLAIN_PROCESSES in runtimes:
            which = "the eligible nodes" if len(runtimes) == 1 else "some eligible nodes"
            warnings[spec.image] = _ignored(spec, f"{which} have")
    return list(warnings.values())


def ignored_in_lab(spec: JobSpec, *, warns_about_memory: bool) -> Iterator[JobWarning]:
    """Yield the warnings for a command in a lab without containers that `image_warnings` cannot give."""
    if spec.is_batch_script:
        return
    if _has_image(spec) and spec.script is not None:
        yield _ignored(spec, "the eligible nodes have")
    if warns_about_memory and spec.request.memory_bytes != JobBody().memory_bytes:
        yield JobWarning("--memory is reserved but not enforced, because this lab has no containers", "")


def ignored_image(services: Services, spec: JobSpec, nodes: Iterable[str]) -> list[str]:
    """Return a warning that lists the job's nodes that ignore its image, or an empty list if there are none."""
    if not _has_image(spec):
        return []
    plain_nodes = sorted(name for name in set(nodes) if has_no_containers(services, name))
    if not plain_nodes:
        return []
    verb = "has" if len(plain_nodes) == 1 else "have"
    return [str(_ignored(spec, f"{abbreviate_list(plain_nodes, NAMED_MAX)} {verb}"))]


def has_no_containers(services: Services, name: str) -> bool:
    """Return whether a node runs plain processes.

    A failover node's report is ignored, because it does not describe the failed host.
    """
    node = services.jobs.machine.node_status(name)
    labels = dict(node.report.labels) if node is not None and node.report is not None else {}
    return labels.get(RUNTIME) == PLAIN_PROCESSES and FAILOVER_LABEL not in labels


def host_addresses(services: Services, name: str) -> list[str]:
    """Return a list with the node's host address, or an empty list if the address is unknown."""
    address = services.address if name == services.node else services.peers.address_of(name)
    if not address:
        return []
    host, _port = split_address("address", address)
    return [host]


def _has_image(spec: JobSpec) -> bool:
    return spec.image not in ("", HOST_IMAGE)


def _ignored(spec: JobSpec, nodes_have: str) -> JobWarning:
    text = f"image {spec.image} is ignored: {nodes_have} no container support, so the job uses the host's programs"
    return JobWarning(text, WarningCode.IMAGE_IGNORED)
