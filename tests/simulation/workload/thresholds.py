"""Vary the agents' configuration and lower their constants, so that a small workload takes the paths of a large one."""

import importlib
import sys
from collections.abc import Mapping

PRODUCT_PACKAGES = ("cluster.", "node.", "scheduler.")

CONFIG = {
    "scheduler.policy": ("spread", "balance", "dot-product", "cosine", "norm", "residue"),
    "scheduler.queue_policy": ("fcfs", "conservative"),
    "scheduler.reservations_max": (1, 2),
    "scheduler.estimate_s": (10.0,),
    "scheduler.handover_s": (0.0, 10.0),
    "scheduler.history_jobs_max": (10,),
    "events.keep_s": (60.0,),
    "resources.overcommit": ("auto",),
}

THRESHOLDS = {
    "cluster.history.MERGED_SEGMENTS": (2,),
    "cluster.operations.LINES_MAX": (2,),
    "cluster.store.quorum.BATCH_RECORDS": (2, 5),
    "node.api.framework.http_caching.COMPRESS_BYTES_MIN": (100,),
    "node.api.framework.rolling_cache.CALLS_MAX": (2,),
    "node.api.jobs.history.EXPORTED_JOBS": (2,),
    "node.api.framework.http_caching.CHUNK_ITEMS": (1, 3),
    "scheduler.queries.job_rows.PART_TASKS": (1, 3),
    "node.driver.driver.OUTCOMES_PER_COMMIT_MAX": (2, 8),
    "node.driver.outbox.LOCAL_BATCH_MAX": (1,),
    "node.driver.task_history.STEPS_MAX": (4,),
    "node.history.segment_file.BLOCK_BYTES": (1000,),
    "node.ledger.etcd.objects.PAGE_RECORDS": (2,),
    "node.peers.events.cluster.CATCH_UP_PAGE": (5,),
    "scheduler.executor.reporting.RELEASES_MAX": (2,),
    "scheduler.executor.task_ranges.TASKS_PER_STATUS_MAX": (2,),
    "scheduler.home.meters.CLOSED_AT_ONCE_MAX": (2,),
    "scheduler.home.task_records.PACKED_TASKS_MIN": (3,),
    "scheduler.queries.job_list.SCAN_BATCH_SIZE": (1, 3),
    "scheduler.model.task_range.ARRAY_TASKS_MIN": (4,),
    "scheduler.model.task_range.RANGE_TASKS_MAX": (3, 10),
    "scheduler.placement.engine.CANDIDATE_INDEXES_MAX": (2,),
    "scheduler.placement.engine.CHANGES_MAX": (8,),
    "scheduler.placement.grid_index.LINEAR_SCAN_MAX": (0, 1),
    "scheduler.queue.fair_share.ANCHOR_JOBS_MIN": (2,),
    "scheduler.queue.fair_share.RERANK_BATCH_SIZE": (1,),
    "scheduler.queue.leader.POSITIONS_SENT_MAX": (2,),
    "scheduler.queue.priority_queue.SORTED_LIST_MIN": (2,),
    "scheduler.queue.scheduling_pass.CHANGED_NODES_MAX": (1,),
    "scheduler.snapshot.TASKS_PER_PAGE_MAX": (3,),
}


def apply(thresholds: Mapping[str, int]) -> None:
    """Replace constants for the rest of this process, also in the modules that have imported them."""
    modules = [module for name, module in sys.modules.items() if name.startswith(PRODUCT_PACKAGES)]
    for path, value in thresholds.items():
        module_name, _, name = path.rpartition(".")
        source = importlib.import_module(module_name)
        original = getattr(source, name)
        for module in (source, *modules):
            if vars(module).get(name) is original:
                setattr(module, name, value)
