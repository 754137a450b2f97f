"""The time that a job's partition and QOS give it between a preemption and its stop."""

from scheduler.model.job import JobSpec
from scheduler.model.settings import DEFAULT_QOS, Partition, Qos
from scheduler.settings.store import ClusterSettings


def notice_s(settings: ClusterSettings, spec: JobSpec) -> float:
    partition = settings.get(Partition, spec.queueing.partition)
    qos = settings.get(Qos, spec.queueing.qos or DEFAULT_QOS)
    return max((setting.preempt_notice_s for setting in (partition, qos) if setting is not None), default=0.0)
