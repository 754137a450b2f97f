"""Decide with whose jobs a part may share its GPU. Homes and executing nodes both apply this rule."""

from msgspec.structs import replace

from scheduler.model.gpus import ANY_USER, NO_NEED, with_gpu_need
from scheduler.model.job import JobSpec
from scheduler.model.row_sizes import for_each_size, joined
from scheduler.model.settings import Partition
from scheduler.settings.store import ClusterSettings


def with_gpu_request(settings: ClusterSettings, owner: str, spec: JobSpec) -> JobSpec:
    """Return the spec with `spec.gpu` expressed in its request. All of its partitions must allow other users."""
    if spec.row_sizes is not None and any(size.gpu != NO_NEED for size in spec.row_sizes.sizes):
        changed = joined(spec, for_each_size(spec, lambda own: with_gpu_request(settings, owner, own)))
        return spec if changed.row_sizes == spec.row_sizes else changed
    if spec.gpu == NO_NEED and not spec.request.extra:
        return spec
    partitions = (settings.get(Partition, name) for name in (spec.queueing.partition, *spec.queueing.partitions))
    is_open = all(partition is not None and partition.share_gpus for partition in partitions)
    request = with_gpu_need(spec.request, spec.gpu, ANY_USER if is_open else owner)
    return spec if request == spec.request else replace(spec, request=request)
