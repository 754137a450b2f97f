"""Jobs and tasks: their archive, usage, notifications, data, logs and exec sessions."""

from functools import partial
from pathlib import Path

import trio

from cluster.copies import COPIES, Goal
from cluster.history import Retention
from cluster.replication.planner import quorum
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.subsystems.wiring import Wiring
from node.base.supervision import start_supervised
from node.containers.allocations.sessions.exec_sessions import ExecSessions
from node.containers.allocations.task_logs.log_reading import LogReader
from node.driver import host_work
from node.driver.archiver import Archiver
from node.driver.dependency_service import DependencyService
from node.driver.start_forecasts import StartForecasts
from node.history.archive import JobArchive
from node.history.catalogue import Catalogue
from node.history.segments import Segments
from node.ledger.factory import read_home
from node.ledger.managed_etcd.ledger_location import ManagedLocator


async def open_archive(directory: Path, base: BaseParts) -> JobArchive:
    catalogue = Catalogue(base.store)
    segments = await trio.to_thread.run_sync(
        Segments, directory, catalogue, base.peers, base.members.alive, base.new_work.require_disk
    )
    return JobArchive(catalogue, segments)


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    nursery = wiring.nursery
    parts.usage_copies.follow()
    nursery.start_soon(parts.usage_copies.run)
    if parts.home.activity is not None:
        nursery.start_soon(parts.home.activity.run)
    dependencies = DependencyService(
        parts.driver, base.store, base.peers, base.members.alive, base.gossip.key_ring, parts.home.archive
    )
    host_work.serve(parts.driver.machine, base.peers)
    nursery.start_soon(dependencies.run, parts.files, base.key_rotation)
    nursery.start_soon(parts.handlers.run_claims.run, wiring.location)
    nursery.start_soon(parts.exec_sessions.run)
    nursery.start_soon(parts.notifier.run)
    _start_archiving(wiring, base, parts)
    wiring.copiers.append(parts.files.hand_over)
    wiring.api.add(ExecSessions, parts.exec_sessions)
    wiring.api.add(LogReader, parts.runner.logs)


def start_forecasts(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    compute, is_enabled = wiring.edges.compute_forecast, wiring.config.api.expected_starts
    forecasts = StartForecasts(parts.driver.machine, base.peers, parts.home.archive, compute, is_enabled=is_enabled)
    start_supervised(wiring.nursery, forecasts.run)
    wiring.api.add(StartForecasts, forecasts)


def _start_archiving(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    config, locator = wiring.config, wiring.location

    def goal() -> Goal:
        """Request as many copies as etcd writes before it confirms a change."""
        members = len(locator.now.members) if isinstance(locator, ManagedLocator) else 0
        return parts.hosts.copy_goal()._replace(copies=max(COPIES, quorum(members)))

    assert parts.home.archive is not None
    retention = Retention(config.scheduler.history_keep_s, config.scheduler.history_bytes_max)
    read_ledger = partial(read_home, config.ledger, config.cluster.name, locator=locator)
    archiver = Archiver(parts.home.archive, parts.driver, base.hosts, retention, goal, read_ledger)
    archiver.start(wiring.nursery)
    wiring.copiers.append(archiver.hand_over)
    start_supervised(wiring.nursery, parts.home.recall_watched_jobs)
