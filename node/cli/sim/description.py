"""The description of a cluster that all `sim` commands share. `loader.py` reads it."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from node.cli.sim.agents_policy import Settings, applicable_settings
from node.slurm.site_import.slurm_conf import SlurmSite
from scheduler.model.config import SchedulerConfig
from sim.planning.cluster import Cluster
from sim.planning.live_snapshot import Live
from sim.planning.scenario import Scenario
from sim.planning.what_if import Changes
from sim.purchase.live import batch_capacity, service_replicas
from sim.replay.policies import placement_config
from sim.text_files import Findings
from sim.traces.batch import NO_RULES, SlurmRules
from sim.traces.batch_trace import BatchTrace


class Description(NamedTuple):
    """A cluster's nodes, overcommit ratios, settings and scheduler configuration."""

    nodes: Cluster
    """The nodes with their physical sizes."""
    findings: Findings
    settings: Settings = ()
    config: SchedulerConfig = SchedulerConfig()
    slurm: SlurmRules = NO_RULES
    live: Live | None = None
    ratio_changes: Changes = Changes()
    """The ratios that replace those of the nodes in `live`, which can differ from node to node."""
    site: SlurmSite | None = None
    """The imported slurm.conf, if the settings come from one."""
    not_simulated: tuple[str, ...] = ()
    """The directives of slurm.conf that a replay lacks."""
    replaced_settings: Settings = ()
    """The cluster's own settings, if a settings file has replaced them."""
    edited: tuple[str, ...] = ()
    """The names of the settings that the command line has changed."""

    def with_ratios(self, cpu: float | None, memory: float | None) -> Description:
        """Return the description with these overcommit ratios on all nodes. None leaves a ratio unchanged."""
        config = self.config
        changes = self.ratio_changes
        if cpu is not None:
            config = replace(config, cpu_ratio_permille=round(cpu * 1000))
            changes = replace(changes, cpu_ratio=cpu)
        if memory is not None:
            config = replace(config, memory_ratio_permille=round(memory * 1000))
            changes = replace(changes, memory_ratio=memory)
        return self._replace(config=config, ratio_changes=changes)

    def with_placement(self, policy: str) -> Description:
        """Return the description with a placement policy from the command line, which may load code."""
        chosen = placement_config(policy)
        return self._replace(config=replace(self.config, policy=chosen.policy, score_function=chosen.score_function))

    def batch_nodes(self, *, has_jobs: bool = True) -> Cluster:
        """Return the nodes with the capacity that they may commit, minus the requests of running services."""
        if self.live is not None:
            nodes, _ = batch_capacity(self.live, self.findings, self.ratio_changes, has_jobs=has_jobs)
            return nodes
        nodes = Cluster(tuple(node_type.overcommitted(self.config) for node_type in self.nodes.types))
        if nodes != self.nodes:
            self.findings.assume("overcommit makes the nodes larger by its ratios, and does not slow jobs down")
        return nodes

    def scenario(self, source: BatchTrace) -> Scenario:
        """Return the scenario of a trace on this cluster, and record the assumptions with those of the trace."""
        has_jobs = bool(len(source.workload))
        settings = applicable_settings(source, self.settings, source.bad, on_nodes=True) if has_jobs else ()
        return Scenario(
            source=source,
            cluster=self.batch_nodes(has_jobs=has_jobs),
            settings=settings,
            queue_policy=self.config.queue_policy,
            config=self.config,
            services=service_replicas(self.live) if self.live else (),
        )
