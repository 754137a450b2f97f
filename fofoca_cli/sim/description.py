"""The description of a cluster that all `sim` commands share. `loader.py` reads it."""

from dataclasses import replace
from typing import Any, NamedTuple

from fofoca_cli.sim.agents_policy import Settings, applicable_settings
from fofoca_cli.slurm.site_import.slurm_conf import SlurmSite
from scheduler.model.config import SchedulerConfig
from sim.planning.cluster import AUTO, Cluster, with_ratios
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

    def with_ratios(self, cpu: float | str | None, memory: float | str | None) -> Description:
        """Return the description with these overcommit ratios, or AUTO, on all nodes. None changes nothing."""
        ratios = {"cpu": cpu, "memory": memory}
        fixed: dict[str, Any] = {
            f"{name}_ratio": 1.0 if ratio == AUTO else ratio for name, ratio in ratios.items() if ratio is not None
        }
        return self._replace(
            config=with_ratios(self.config, ratios), ratio_changes=replace(self.ratio_changes, **fixed)
        )

    def with_placement(self, policy: str) -> Description:
        """Return the description with a placement policy from the command line, which may load code."""
        chosen = placement_config(policy)
        return self._replace(config=replace(self.config, policy=chosen.policy, score_function=chosen.score_function))

    def batch_nodes(self, *, has_jobs: bool = True) -> Cluster:
        """Return the nodes with the capacity that they may commit, minus the requests of running services."""
        if self.live is not None:
            nodes, _ = batch_capacity(self.live, self.findings, self.ratio_changes, has_jobs=has_jobs)
            return nodes
        return Cluster(tuple(node_type.overcommitted(self.config) for node_type in self.nodes.types))

    def _batch_config(self) -> SchedulerConfig:
        """Return the configuration without the ratios that do not hold for all nodes of a snapshot."""
        config = self.config
        reports = [node.report for node in self.live.nodes if node.report] if self.live else []
        for name in ("cpu", "memory"):
            field = f"{name}_ratio_permille"
            differs = any(getattr(report, field) != getattr(config, field) for report in reports)
            if differs and getattr(self.ratio_changes, f"{name}_ratio") is None:
                self.findings.assume("learned or unequal overcommit ratios make nodes larger, and slow no job down")
                config = with_ratios(config, {name: 1.0})
        return config

    def physical_cores(self, scenario: Scenario) -> int:
        """Return the cores of a scenario on this cluster, without overcommit and with those that services hold."""
        added = scenario.processors - self.batch_nodes().processors
        return self.nodes.processors + added * 1000 // scenario.config.cpu_ratio_permille

    def scenario(self, source: BatchTrace) -> Scenario:
        """Return the scenario of a trace on this cluster, and record the assumptions with those of the trace."""
        has_jobs = bool(len(source.workload))
        settings = applicable_settings(source, self.settings, source.bad, on_nodes=True) if has_jobs else self.settings
        return Scenario(
            source=source,
            cluster=self.batch_nodes(has_jobs=has_jobs),
            settings=settings,
            queue_policy=self.config.queue_policy,
            config=self._batch_config() if has_jobs else self.config,
            services=service_replicas(self.live) if self.live else (),
        )
