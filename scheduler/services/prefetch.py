"""Let an old instance serve while its node fetches the image of the new version."""

import dataclasses
from collections.abc import Sequence

from scheduler.core.rollout import (
    RolloutGoal,
    RolloutInstance,
    RolloutStep,
    next_step,
)
from scheduler.model.service import Service
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.image_locality import image_prefixes
from scheduler.placement.requirements import IMAGES, PREFETCH

PREFETCH_S_MAX = 300.0
"""How long an old instance keeps running because its node does not have the new version's image yet."""


def step_after_fetch(
    view: ClusterView, service: Service, goal: RolloutGoal, instances: list[RolloutInstance], waited_s: float
) -> RolloutStep:
    """Return the next step, but do not stop an instance early while its node is fetching the new image."""
    step = next_step(goal, instances)
    spec = service.spec_of(service.version)
    if not step.stop or spec is None or waited_s >= PREFETCH_S_MAX:
        return step
    new_images = image_prefixes(spec.image_digest)
    outdated_versions = set()
    for instance in instances:
        old_spec = service.spec_of(instance.version)
        if old_spec and old_spec.image_digest != spec.image_digest:
            outdated_versions.add(instance.version)
    fetching = {
        instance.job: instance.node
        for instance in instances
        if instance.version in outdated_versions and _is_fetching(view, instance.node, new_images)
    }
    if not fetching:
        return step
    marked = [
        dataclasses.replace(instance, frees_capacity=False) if instance.job in fetching else instance
        for instance in instances
    ]
    step = next_step(goal, marked)
    if step.start or step.stop:
        return step
    activity = f"fetching the image of version {goal.version} on {min(fetching.values())} before the old instance stops"
    return dataclasses.replace(step, activity=activity)


def _is_fetching(view: ClusterView, name: str, images: Sequence[bytes]) -> bool:
    """Return whether a node lacks one of the images, and runs a release that fetches them in advance."""
    node = view.get(name)
    return (
        node is not None and PREFETCH in node.labels.get(IMAGES, "").split(",") and not node.images.issuperset(images)
    )
