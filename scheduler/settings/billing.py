"""Convert a job's resources to one billing rate, which fair share charges and `billing` limits count."""

from __future__ import annotations

from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.settings.store import ClusterSettings

MEMORY_PER_CORE_BYTES = 4 << 30
_WEIGHT_UNITS = {"cpu": 1000, "memory": 1 << 30}


def billing_milli(settings: ClusterSettings, partition_name: str, amount: Resources) -> int:
    """Return the billing rate of an allocation, in thousandths.

    The rate is the weighted sum of the resources, with the weights of the partition or else those of the ranking.
    Without weights, it is the greater of the cores and the memory at `MEMORY_PER_CORE_BYTES` per core.
    """
    partition = settings.get(Partition, partition_name) if partition_name else None
    weights = (partition.billing if partition is not None else None) or settings.ranking.billing
    if not weights:
        return max(amount.cpu_milli, amount.memory_bytes * 1000 // MEMORY_PER_CORE_BYTES)
    return round(1000 * sum(weight * amount.get(name) / _WEIGHT_UNITS.get(name, 1) for name, weight in weights.items()))
