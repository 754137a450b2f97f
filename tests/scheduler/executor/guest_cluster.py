"""A simulated cluster whose batch jobs receive a notice before preemption."""

from scheduler.model.actions import SignalContainer
from scheduler.model.settings import Partition, PreemptMode
from scheduler.model.spec.script import Script
from scheduler.model.spec.user import HOST, SCRIPTS
from tests.scheduler.executor.freezing_cluster import FreezingCluster, set_setting, spec

NOTICE_S = 60.0
SCRIPT = {"argv": (), "script": Script("#!/bin/sh")}


class GuestCluster(FreezingCluster):
    def __init__(self, nodes: int = 1, **policy: object) -> None:
        super().__init__(nodes, ((HOST, SCRIPTS),), mode=PreemptMode.REQUEUE, **policy)
        set_setting(self, "partition/guest", Partition(preempt_notice_s=NOTICE_S))
        self.run(5)

    def preempt(self, partition: str = "guest", **facts: object) -> tuple[int, int]:
        guest = self.submit_low_tier(partition=partition, **facts)
        owner = self.submit("n1", spec("high"))
        self.run(5)
        return guest, owner

    def actions(self, kind: type) -> list:
        return [action for action in self.container_actions if isinstance(action, kind)]

    def signals(self) -> list[tuple[tuple[str, ...], str]]:
        return [(action.signals, action.target) for action in self.actions(SignalContainer)]
