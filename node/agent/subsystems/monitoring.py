"""Events, metrics and the history of usage."""

from functools import partial

from node.agent.data_directory import DataDirectory
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.base.supervision import start_supervised
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.driver.hourly_usage import HourlyUsage
from node.driver.load_history import LoadHistory
from node.driver.task_history import TaskHistory
from node.driver.timings import Measures, MeasureSource
from node.host.device_watch import DeviceWatch


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    wiring.nursery.start_soon(base.events.run)
    start_supervised(wiring.nursery, parts.load.run)
    wiring.api.add(LoadHistory, parts.load)
    start_supervised(wiring.nursery, parts.hourly_usage.run)
    parts.sites.metrics.on_site_request = parts.hourly_usage.on_request
    wiring.api.add(HourlyUsage, parts.hourly_usage)
    task_usage = DataDirectory(wiring.config.data_dir).task_usage
    parts.meter.history.restore(task_usage)
    start_supervised(wiring.nursery, parts.meter.history.keep_saved, task_usage)
    wiring.api.add(TaskHistory, parts.meter.history)
    wiring.api.add(DeviceWatch, base.devices)
    wiring.api.add(DeviceGrants, parts.runner.devices)
    wiring.api.add(MeasureSource, MeasureSource(partial(_measures, base, parts)))


def _measures(base: BaseParts, parts: SchedulerParts) -> Measures:
    gateway_metrics = parts.sites.metrics.as_dict() if parts.sites.gateway.address else {}
    return Measures(
        counts={str(name): count for name, count in parts.driver.machine.counts.items()},
        gossip=base.gossip.counters,
        door=gateway_metrics,
        timings=parts.driver.timings,
        pressure=base.runtime.meter.pressure(),
    )
