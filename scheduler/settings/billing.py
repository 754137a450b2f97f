"""Convert a job's resources to one billing rate, which fair share charges and `billing` limits count."""

from collections.abc import Mapping

from scheduler.model.gpus import counted_parts
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.settings.store import ClusterSettings

MEMORY_PER_CORE_BYTES = 4 << 30


def billing_weights(settings: ClusterSettings, partition_name: str) -> Mapping[str, float]:
    """Return the weights of the partition or else those of the ranking. They are empty if neither has any."""
    partition = settings.get(Partition, partition_name) if partition_name else None
    if partition is not None and partition.billing:
        return partition.billing
    return settings.ranking.billing


def billing_milli(settings: ClusterSettings, partition_name: str, amount: Resources) -> int:
    return rate_milli(billing_weights(settings, partition_name), amount)


def rate_milli(weights: Mapping[str, float], amount: Resources) -> int:
    """Return the billing rate of an allocation, in thousandths.

    The rate is the weighted sum of the resources.
    Without weights, it is the greater of the cores and the memory at `MEMORY_PER_CORE_BYTES` per core.
    """
    if not weights:
        return max(amount.cpu_milli, amount.memory_bytes * 1000 // MEMORY_PER_CORE_BYTES)
    parts = sum(weights.get(name, 0) * share for name, share in counted_parts(amount).items())
    return round(1000 * (amount.weighted_sum(weights) + parts))
