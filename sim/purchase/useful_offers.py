"""Discard the offered node types that can run none of a cluster's work."""

from collections.abc import Sequence
from math import ceil

from scheduler.model.resources import format_amount
from scheduler.placement.fit import fits
from sim.errors import BadValue
from sim.planning.cluster import Cluster, NodeType
from sim.planning.node_fit import describe_oversized
from sim.planning.scenario import Scenario
from sim.purchase.future import Future, place_services
from sim.purchase.offers import Expansion, Offer
from sim.purchase.services import request_of, size_of

AMPLE_MIN = 64


def useful_offers(today: Scenario, future: Future, offers: Sequence[Offer]) -> tuple[Expansion, list[str]]:
    """Return the useful offers, and a warning for each other one. Raises BadValue if no purchase can be of use."""
    expansion = Expansion(today, offers)
    reasons = [_why_useless(today, future, expansion, offer) for offer in expansion.offers]
    expansion.offers = [offer for offer, reason in zip(expansion.offers, reasons, strict=True) if not reason]
    warnings = list(filter(None, reasons))
    _check_offers(future, expansion, warnings)
    return expansion, warnings


def ample_cluster(today: Scenario, expansion: Expansion) -> Scenario:
    """Return the cluster with enough nodes of every offered type for any one job."""
    return expansion.apply(today, [ample_count(today, offer.node) for offer in expansion.offers])


def ample_count(scenario: Scenario, kind: NodeType, count_min: int = AMPLE_MIN) -> int:
    """Return a number of nodes on which even the largest job fits."""
    work = scenario.source.workload
    for_largest = ceil(max(work.needs, default=0) / max(1, kind.cpu_milli // 1000))
    return max(count_min, for_largest, *(details.nodes for details in work.details))


def _why_useless(today: Scenario, future: Future, expansion: Expansion, offer: Offer) -> str:
    """Return a warning if no job or replica could run on an offer's nodes, or else an empty string."""
    source = today.source
    node = offer.node.overcommitted(today.config)
    offer_cluster = Cluster((node.with_count(ample_count(today, node)),))
    if any(fits(request_of(replica), size_of(node)) for replica in future.replicas):
        return ""
    if not len(source.workload):
        if not future.replicas:
            return ""
        return f"Node type {offer.node.name} can hold no service replica and was not tried."
    work = source.workload
    shapes = Scenario(source, offer_cluster).queue().shapes
    partitions = {"", *offer.partitions}
    jobs = [
        job for job, _ in enumerate(work.ids) if not offer.partitions or work.details_of(job).partition in partitions
    ]
    one_node = [int(other is offer) for other in expansion.offers]
    hosts = expansion.apply(today, one_node).hosts
    other_models = {model for host in hosts for model, _ in host.gpu_models if not hosts[-1].gpu_count(model)}
    example = ""
    for job in jobs:
        details = work.details_of(job)
        if shapes.job(work.needs[job], work.estimate_s[job], details):
            if not details.gpus or details.gpu_model not in other_models:
                return ""
            example = example or (
                f"For example, job {work.ids[job]} used the GPU model {details.gpu_model}. If the new GPUs can run "
                "such jobs, omit the key model."
            )
    where = f" of its partitions ({', '.join(offer.partitions)})" if offer.partitions else ""
    if not jobs:
        example = (
            f"For example, job {work.ids[0]} used the partition {work.details_of(0).partition}. Check that the "
            "cluster has that partition, and name it in the key partitions."
        )
    example = example or describe_oversized(source, [offer.node])
    return f"Node type {offer.node.name} can run no job{where} and was not tried. {example}".strip()


def _check_offers(future: Future, expansion: Expansion, warnings: list[str]) -> None:
    """Raise BadValue if no offer is of use, or if no number of nodes can hold the services."""
    scenario = expansion.apply(future.scenario, [len(future.replicas)] * len(expansion.offers))
    _, unplaced = place_services(scenario, future.replicas)
    if unplaced:
        request = unplaced[0].request
        size = f"{format_amount('cpu', request.cpu_milli)} and {format_amount('memory', request.memory_bytes)}"
        remedy = f"Offer a larger type, or check the placement rules of {unplaced[0].service or 'the service'}."
        raise BadValue(
            "node-type", "the list of types", f"No type can hold a service replica that needs {size}. {remedy}"
        )
    if not expansion.offers:
        raise BadValue("node-type", "the list of types", " ".join(warnings))
