"""The description of a batch simulation that `sim run`, `size`, `sweep`, `site`, `compare` and `plan` share.

A scenario consists of a workload, a cluster, its settings, node failures and a policy. This module is the only place
that selects an engine for these inputs, so the commands cannot disagree about them.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from math import ceil
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.model.config import SchedulerConfig
from scheduler.model.formatting import pluralize
from scheduler.model.gpus import Gpu
from scheduler.model.job import JobSpec, Operator
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Partition
from scheduler.placement.fit import first_unmet
from scheduler.power.standby import ASSUMED_BOOT_S
from scheduler.services.global_mode import is_global
from scheduler.settings.job_policy import NODE
from sim.agents.many_homes import POLICIES as QUEUE_POLICIES
from sim.agents.many_homes import ManyHomesConfig, replay_homes
from sim.errors import SimulationError
from sim.planning.cluster import Cluster, NodeType
from sim.replay import engines
from sim.replay.agents_queue import AgentsQueue
from sim.replay.contention import overcommits, usage_assumption
from sim.replay.engines import AGENT_SIMULATION, FAST_QUEUE, FOFOCA_QUEUE, PLANNER, Engine
from sim.replay.failing import replay_failing
from sim.replay.fast_queue import FastQueue, JobCache
from sim.replay.job_resolver import JobResolver, Rules
from sim.replay.job_shapes import UNKNOWN_GPU_BYTES, Host
from sim.replay.jobs import AGENTS, Schedule, Watch, replay_jobs
from sim.replay.outages import Outage, to_processor_outages
from sim.replay.overcommitted_queue import OvercommittedQueue
from sim.replay.sleeping import ETCD_MEMBERS
from sim.replay.workload import Details, Workload
from sim.text_files import Findings
from sim.traces.batch_trace import BatchTrace

Settings = Sequence[tuple[str, AnySetting]]
OnStart = Callable[[int, tuple[str, ...]], None]


class Replica(NamedTuple):
    """An instance of a service. `node` is "" if it is waiting for one."""

    node: str
    request: Resources
    service: str = ""
    spec: JobSpec | None = None
    """The source of the placement rules. Without it, the replica can run on any node."""
    job: int = 0


class Scenario(NamedTuple):
    """All inputs of one replay of batch jobs."""

    source: BatchTrace
    cluster: Cluster | None = None
    """The nodes, or None for a pool of `source.processors` processors."""
    settings: Settings = ()
    policy: str = AGENTS
    outages: Sequence[Outage] = ()
    """Node outages, in the trace's relative time. Nodes are identified by their index in `hosts`."""
    queue_policy: str = "easy"
    """The backfilling policy of the agents' queue."""
    clairvoyant: bool = False
    fast: JobCache | None = None
    """With a cache, `FastQueue` replaces the agents' queue if it supports the scenario."""
    services: Sequence[Replica] = ()
    """The running services. `cluster` has only the capacity that they leave."""
    approximates_backlogs: bool = False
    """Whether `FastQueue` uses its further approximations for long backlogs."""
    config: SchedulerConfig = SchedulerConfig()
    """The agents' configuration, except for `queue_policy`. The sizes in `cluster` already include its ratios."""
    drops_jobs: bool = False
    """Whether the settings in `engines.DROPS_JOBS` apply."""
    homes: ManyHomesConfig | None = None
    """The home nodes and the network of an agent simulation, which then replaces the other engines."""
    label: str = AGENTS
    """The name of the agents' queue in the results."""
    boot_s: float = ASSUMED_BOOT_S
    """The time that a sleeping host needs to become ready."""
    slows_jobs: bool = False
    """Whether a submission rule has lengthened the run times of the workload."""
    is_pessimistic: bool = False
    """Whether overcommitted jobs have the worst usage that the history allows, as `contention.py` describes."""
    shares_gpus: bool = False
    """Whether jobs that ran alone have received parts of GPUs. Recorded parts already include their slowdown."""
    former_models: frozenset[str] = frozenset()
    """The GPU models that a change has removed. Their jobs still need them."""

    @property
    def processors(self) -> int:
        if self.cluster is None:
            return self.source.processors
        return self.cluster.processors

    @property
    def policy_name(self) -> str:
        return self.label if self.policy == AGENTS else self.policy

    @property
    def hosts(self) -> list[Host]:
        """The cluster's hosts, or one host per processor if there is no cluster."""
        if self.cluster is None:
            return [Host(f"n{number}", 1) for number in range(1, self.processors + 1)]
        with_devices = self._has_parts and self.engine is FOFOCA_QUEUE
        return hosts_of(self.cluster, self.source, self.former_models, with_devices=with_devices)

    def succeeding(self, recorded: Cluster) -> Scenario:
        """Return the scenario in which jobs keep the GPU models of another cluster, even if no node has them."""
        own = _model_names(self.cluster.types if self.cluster else ())
        return self._replace(former_models=self.former_models | (_model_names(recorded.types) - own))

    @property
    def _has_parts(self) -> bool:
        has_gpus = self.cluster is not None and any(kind.gpus for kind in self.cluster.types)
        return has_gpus and any(map(attrgetter("gpu_milli"), self.source.workload.details))

    @property
    def effective_settings(self) -> Settings:
        """The settings that apply, with unnamed nodes added to the partitions of their type."""
        settings = engines.without_features(self.settings, self._disabled_features)
        if self.cluster is None:
            return settings
        return with_added_nodes(settings, self.cluster)

    @property
    def default_partition(self) -> str:
        defaults = (name for name, value in self.settings if isinstance(value, Partition) and value.default)
        return next(defaults, "").partition("/")[2]

    @property
    def _disabled_features(self) -> frozenset[str]:
        if self.drops_jobs:
            return engines.USAGE_RESETS
        return engines.USAGE_RESETS | engines.DROPS_JOBS

    @property
    def rule_features(self) -> set[str]:
        """The features that the settings, the configuration and the outages use."""
        config = dataclasses.replace(self.config, queue_policy=self.queue_policy)
        features = engines.rule_features(self.settings, config, has_outages=bool(self.outages))
        return features | {"job.gpu_milli"} if self._has_parts else features - engines.PARTS

    @property
    def _node_features(self) -> set[str]:
        if self.cluster is None:
            return set()
        features = engines.request_features(self.source.workload.details)
        if self._speeds:
            features.add("node.speed")
        return features

    @property
    def _speeds(self) -> dict[str, float]:
        """The speed of each node, or nothing if all have the speed of the trace."""
        types = self.cluster.types if self.cluster is not None else ()
        if all(node_type.speed == 1 for node_type in types):
            return {}
        return {spec.name: node_type.speed for node_type in types for spec in node_type.specs()}

    @property
    def sleeps(self) -> bool:
        return "power.enabled" in self.rule_features

    @property
    def overcommits(self) -> bool:
        return self.cluster is not None and overcommits(self.config)

    @property
    def has_contention(self) -> bool:
        return self.overcommits or self.shares_gpus

    def require_contention(self) -> None:
        """Raise SimulationError if jobs compete on a node, and the engine can neither slow down nor evict them."""
        if self.has_contention and self.engine is not FOFOCA_QUEUE:
            remedy = f"Use --policy {AGENTS}" if self.homes is None else "Remove --homes or --engine agents"
            raise SimulationError(
                f"Cannot simulate {'overcommitted nodes' if self.overcommits else 'shared GPUs'} with the "
                f"{self.engine.name}, because it neither slows down nor evicts jobs. {remedy}."
            )

    @property
    def overcommit_assumption(self) -> str:
        """A clause about the assumption that can reverse a conclusion about overcommit, or "" if there is none."""
        if not self.overcommits:
            return ""
        of_services = "services use only their requests divided by the ratio" if self.services else ""
        return usage_assumption(self.source.workload, self.config) or of_services

    @property
    def engine(self) -> Engine:
        """The fastest of the permitted engines that honours the scenario's rules."""
        if self.homes is not None:
            return AGENT_SIMULATION
        if self.has_contention and self.policy in (AGENTS, *QUEUE_POLICIES):
            return FOFOCA_QUEUE
        if self.policy == AGENTS:
            permitted = [FAST_QUEUE, FOFOCA_QUEUE] if self.fast and self.cluster else [FOFOCA_QUEUE]
        else:
            permitted = [PLANNER, FOFOCA_QUEUE] if self.policy in QUEUE_POLICIES else [PLANNER]
        return engines.fastest_engine(permitted, self.rule_features - self._disabled_features)

    def note_omissions(self, findings: Findings) -> None:
        """Record the features of the scenario that its replay does not honour. See `require_contention` too."""
        self.require_contention()
        engine = self.engine
        features = self.rule_features | self._node_features
        omitted = features - engine.honours
        if omitted:
            better = engines.fastest_engine((engine, FOFOCA_QUEUE, AGENT_SIMULATION), features)
            advice = {
                FOFOCA_QUEUE: f"--policy {AGENTS}",
                AGENT_SIMULATION: "`sim run --homes 1` or `sim compare --engine agents`",
            }
            note = f"the {engine.name} ignores {engines.format_features(omitted)}"
            findings.assume(note if better is engine else f"{note} ({advice[better]} simulates more)")
        if self.cluster is not None and engine is not PLANNER:
            offered = {"", *(model for host in self.hosts for model, _ in host.gpu_models)}
            if absent := {job.gpu_model for job in self.source.workload.details} - offered:
                findings.assume(f"no node has the GPU models {', '.join(sorted(absent))}, so their jobs use any GPU")
        if assumption := self.overcommit_assumption:
            findings.assume(assumption)
        if self.sleeps and engine is FOFOCA_QUEUE:
            findings.assume(f"every host starts in {self.boot_s:g} s, and {ETCD_MEMBERS} hosts stay awake for etcd")
        disabled = features & engine.honours & self._disabled_features
        if disabled:
            findings.assume(f"the replays ignore {engines.format_features(disabled)}, so that all run the same jobs")

    def ignored_demand(self) -> dict[str, str]:
        """Return a clause for each partition whose jobs request something that the replay ignores."""
        honours = self.engine.honours if self.cluster else frozenset()
        default = self.default_partition
        counts = Counter[tuple[str, str]]()
        for job in self.source.workload.details:
            parts = "parts of GPUs" if job.gpu_milli and "job.gpu_milli" not in honours else ""
            request = " and ".join(job.ignored) or parts
            if request or (job.gpus and "job.gpus" not in honours):
                counts[job.partition or default, request or "GPUs"] += 1
        return {
            partition: f"the replay ignores the requests of {count:,} {pluralize('job', count)} for {request}"
            for (partition, request), count in reversed(counts.most_common())
        }

    def with_policies(self, policies: Sequence[str]) -> list[Scenario]:
        """Return the scenario under each policy. If the agents' queue places jobs on nodes, its rivals do so too."""
        needs_nodes = AGENTS in policies and bool(self._node_features)
        scenarios = []
        for policy in policies:
            scenario = self._replace(policy=policy)
            if policy in QUEUE_POLICIES and (needs_nodes or scenario.engine is FOFOCA_QUEUE):
                scenario = self._replace(policy=AGENTS, queue_policy=policy, label=policy)
            scenarios.append(scenario)
        return scenarios

    def default_policy(self) -> str:
        """Return the agents' policy, or the faster `easy` if the scenario describes nothing but processors."""
        if self.rule_features - {"node.failures"} or self._speeds or self.overcommits:
            return AGENTS
        return default_policy(self.source, on_nodes=self.cluster is not None)

    def with_workload(self, workload: Workload) -> Scenario:
        return self._replace(source=self.source._replace(workload=workload))

    def with_size(self, size: int | Cluster) -> Scenario:
        """Return the scenario on another cluster, or on a pool of `size` processors."""
        if isinstance(size, int):
            return self._replace(source=self.source._replace(processors=size), cluster=None)
        return self._replace(cluster=size)

    def queue(self, on_start: OnStart | None = None) -> AgentsQueue:
        """Create the agents' queue. Without a cluster, only the processors of the jobs count."""
        rules = self._rules(on_start)
        if self.cluster is None and not self.outages and not self.sleeps:  # Only these need individual nodes.
            return AgentsQueue([Host("machine", self.processors)], rules, pool=True)
        return AgentsQueue(self.hosts, rules)

    def resolver(self) -> JobResolver:
        """Return a resolver that shares the cache of the replays, if they have one."""
        return self._replay_queue()

    def _replay_queue(self, on_start: OnStart | None = None) -> AgentsQueue | FastQueue:
        if self.fast is None or not self.uses_fast_queue:
            return self.queue(on_start)
        rules = self._rules(on_start)
        return FastQueue(self.hosts, rules, self.fast, approximates_backlogs=self.approximates_backlogs)

    def _rules(self, on_start: OnStart | None = None) -> Rules:
        details: Callable[[int], Details] = self.source.workload.details_of
        if self.cluster is None:
            details = _processors_only(details)
        return Rules(
            details=details,
            settings=self.effective_settings,
            queue_policy=self.queue_policy if self.policy not in QUEUE_POLICIES else self.policy,
            begin_unix_s=self.source.begin_unix_s,
            outages=self.outages,
            on_start=on_start,
            config=self.config,
            label=self.policy_name,
            boot_s=self.boot_s,
            awake={replica.node for replica in self.services if not is_global(replica.spec)},
        )

    @property
    def uses_fast_queue(self) -> bool:
        return self.engine is FAST_QUEUE

    def replay(self, watch: Watch | None = None, on_start: OnStart | None = None) -> Schedule:
        """Replay the workload. The agents' queue calls `on_start` with each job that starts and its nodes.

        Raises SimulationError if the policy is unknown or cannot simulate overcommit, or a job does not fit in a pool.
        """
        self.require_contention()
        work = self.source.workload
        if self.homes is not None:
            return replay_homes(work, self.processors, self._homes_config(self.homes), watch)
        uses_planner = self.engine is PLANNER
        if uses_planner and self.outages:
            down = to_processor_outages(self.outages, [host.processors for host in self.hosts])
            return replay_failing(work, self.processors, down, self.policy, self.clairvoyant, watch)
        if uses_planner:
            return replay_jobs(work, self.processors, self.policy, self.clairvoyant, watch)
        speeds = self._speeds
        if speeds:
            work, on_start = _with_speeds(work, speeds, on_start)
        elif self.has_contention:
            work = work.select(range(len(work)))  # The replay changes the run times.
        planner: AgentsQueue | FastQueue
        if self.has_contention:
            rules = self._rules(on_start)
            planner = OvercommittedQueue(self.hosts, rules, self._physical_sizes(), work, self.is_pessimistic)
        else:
            planner = self._replay_queue(on_start)
        return replay_jobs(
            workload=work,
            processors=self.processors,
            policy=AGENTS,
            clairvoyant=self.clairvoyant,
            watch=watch,
            planner=planner,
        )

    def _physical_sizes(self) -> dict[str, Resources]:
        """Return the size of each node without the overcommit ratios."""
        assert self.cluster is not None
        sizes: dict[str, Resources] = {}
        for kind in self.cluster.types:
            cpu_milli = ceil(kind.cpu_milli * 1000 / self.config.cpu_ratio_permille)
            memory_bytes = ceil(kind.memory_bytes * 1000 / self.config.memory_ratio_permille)
            sizes |= {spec.name: Resources(cpu_milli, memory_bytes) for spec in kind.specs()}
        return sizes

    def _homes_config(self, homes: ManyHomesConfig) -> ManyHomesConfig:
        queue_policy = self.queue_policy if self.policy == AGENTS else self.policy
        homes = dataclasses.replace(homes, queue_policy=queue_policy, outages=tuple(self.outages), config=self.config)
        if self.cluster is None:
            return homes
        return dataclasses.replace(
            homes,
            cluster=tuple(self.hosts),
            settings=self.effective_settings,
            details=self.source.workload.details_of,
            begin_unix_s=self.source.begin_unix_s,
            speeds=self._speeds,
        )


def _with_speeds(work: Workload, speeds: dict[str, float], next_callback: OnStart | None) -> tuple[Workload, OnStart]:
    """Return a copy of the workload, and a callback that sets a job's run time in it from its slowest node."""
    copy = work.select(range(len(work)))

    def on_start(job: int, nodes: tuple[str, ...]) -> None:
        copy.run_s[job] = work.run_s[job] / min(speeds[name] for name in nodes)
        if next_callback is not None:
            next_callback(job, nodes)

    return copy, on_start


def _processors_only(details: Callable[[int], Details]) -> Callable[[int], Details]:
    return lambda job: details(job)._replace(nodes=0, gpus=0, gpu_model="", gpu_milli=0)


def default_policy(source: BatchTrace, *, on_nodes: bool) -> str:
    """Return the fastest policy that counts every resource that both the trace and the nodes describe."""
    detailed = any(details.memory_mib or details.gpus or details.cpu_milli for details in source.workload.details)
    return AGENTS if on_nodes and detailed else "easy"


def _model_names(types: Iterable[NodeType]) -> set[str]:
    return {name.lower() for kind in types for name in (*kind.gpu_counts, *kind.slices) if name}


def hosts_of(
    cluster: Cluster, source: BatchTrace, former_models: frozenset[str] = frozenset(), *, with_devices: bool = False
) -> list[Host]:
    """Return the cluster's hosts.

    Hosts have memory only if the trace records the memory of its jobs. GPUs without a model can run jobs for any model.
    """
    knows_memory = source.knows_memory
    absent = (_model_names(cluster.types) | former_models) - _model_names(kind for kind in cluster.types if kind.count)
    models = {model for kind in cluster.types for model in kind.gpu_counts if model} | absent
    return [
        Host(
            name=spec.name,
            processors=spec.cpu_milli // 1000,
            labels=tuple(sorted(kind.labels.items())),
            memory_mib=max(1, spec.memory_mib) if knows_memory else 0,  # 0 would mean unknown, and thus unlimited.
            gpus=spec.gpus,
            gpu_models=_gpu_models(kind, models, absent),
            slices=tuple(map(str.lower, kind.slices)),
            devices=_devices(kind, models) if with_devices else (),
        )
        for kind in cluster.types
        for spec in kind.specs()
        if spec.cpu_milli >= 1000
    ]


def _gpu_models(kind: NodeType, models: set[str], absent: set[str]) -> tuple[tuple[str, int], ...]:
    counts = dict.fromkeys(absent, 0) | kind.gpu_counts | {name.lower(): count for name, count in kind.slices.items()}
    if untyped := counts.pop("", 0):
        counts |= {model: counts.get(model, 0) + untyped for model in models}
    return tuple(sorted(counts.items()))


def _devices(kind: NodeType, models: set[str]) -> tuple[Gpu, ...]:
    """Return a node's GPUs. A device has one type, so those without a model get the cluster's only one, if any."""
    only_model = next(iter(models)) if len(models) == 1 else ""
    sizes = kind.gpu_sizes
    gpus = [
        Gpu(f"{model}:{index}", model or only_model, sizes[model] or UNKNOWN_GPU_BYTES)
        for model, count in kind.gpu_counts.items()
        for index in range(count)
    ]
    slices = Counter(kind.slices).elements()
    return (*gpus, *(Gpu(f"slice {index}", name.lower(), is_slice=True) for index, name in enumerate(slices)))


def partition_members(scenario: Scenario, *, with_full_nodes: bool = False) -> dict[str, list[str]]:
    """Return the names of the nodes in each partition. A full node has less than one core left for batch jobs."""
    labels = [{NODE: host.name, **dict(host.labels)} for host in scenario.hosts]
    if with_full_nodes and scenario.cluster is not None:
        labels = [{NODE: spec.name, **kind.labels} for kind in scenario.cluster.types for spec in kind.specs()]
    members = {}
    for name, value in scenario.effective_settings:
        if isinstance(value, Partition):
            partition = name.partition("/")[2]
            members[partition] = [node[NODE] for node in labels if first_unmet(value.constraints, node) is None]
    return members


def with_added_nodes(settings: Settings, cluster: Cluster) -> Settings:
    """Return settings in which a partition that lists nodes of a type also includes the added nodes of that type."""
    for kind in cluster.types:
        if not kind.names:
            continue
        added_names = [spec.name for spec in kind.specs()[len(kind.names) :]]
        if added_names:
            settings = [(name, _with_nodes(setting, kind, added_names)) for name, setting in settings]
    return settings


def _with_nodes(setting: AnySetting, kind: NodeType, added: Sequence[str]) -> AnySetting:
    if not isinstance(setting, Partition):
        return setting
    constraints = list(setting.constraints)
    for index, constraint in enumerate(setting.constraints):
        lists_nodes = constraint.label == NODE and constraint.operator == Operator.IN
        if lists_nodes and set(kind.names) & set(constraint.values):
            constraints[index] = replace(constraint, values=(*constraint.values, *added))
    return replace(setting, constraints=tuple(constraints))
