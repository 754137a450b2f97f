"""The agent's process. It runs an agent, restarts it when that is necessary, and reports why it failed."""

import os
from pathlib import Path

import trio

from node.agent.agent import Agent
from node.agent.edges import INSTALLED, Edges
from node.agent.garbage_collection import tune_malloc
from node.base import logs
from node.base.affinity import pin_agent
from node.base.errors import NodeError, first_leaf
from node.config.agent import AgentConfig
from node.config.node_address import with_node_address, with_own_pool
from node.containers.runtime.errors import ContainerError
from node.host.process_tree import child_pids, reap
from node.ledger.protocol import LedgerTaken
from node.network.bridges import NetworkError
from scheduler.model.errors import SchedulerError
from scheduler.model.spec.limits import parse_cpu_list

REAP_S = 1.0

log = logs.get("agent")


class AgentFailed(NodeError):
    """The agent cannot run because the host or its configuration lacks something that it needs."""


class Restarts:
    """The successive agents of one process. An agent restarts when it loses its ledger, its name or its number."""

    def __init__(self, config: AgentConfig, first_start: Path | None, edges: Edges) -> None:
        self.config = with_own_pool(config)
        self._first_start = first_start
        self._edges = edges
        self._number_lost = 0

    def next_agent(self) -> Agent:
        return Agent(self.config, self._edges, first_start=self._first_start, excluded_number=self._number_lost)

    async def run(self, agent: Agent) -> bool:
        """Run an agent until it stops, and return whether another one must follow."""
        try:
            await agent.run()
        except (LedgerTaken, BaseExceptionGroup) as error:  # No nursery wraps an error while the ledger is opening.
            if isinstance(error, BaseExceptionGroup) and error.subgroup(LedgerTaken) is None:
                raise
            log.warning("another node took over this node's ledger in etcd; restarting the agent to reclaim its jobs")
            return True
        if agent.retained_name:
            self.config = self.config.with_node_name(agent.retained_name)
        elif agent.number_lost:
            self._number_lost = agent.number_lost
        return bool(agent.retained_name or agent.number_lost or agent.must_restart)


def run(config: AgentConfig, first_start: Path | None = None) -> None:
    """Run an agent until it receives SIGTERM or SIGINT.

    `first_start` is a marker file that exists only while this node has never been started. The agent removes it.

    Raises NodeError if the agent cannot run. Any other exception is a bug.
    """
    os.umask(0o077)
    tune_malloc()
    logs.configure(config.log.level, config.log.format, config.node_name)
    try:
        if config.resources.daemon_cores:
            pin_agent(parse_cpu_list(config.resources.daemon_cores))
        restarts = Restarts(with_node_address(config), first_start, INSTALLED)
        while trio.run(_run_agent, restarts, restarts.next_agent()):
            logs.configure(config.log.level, config.log.format, restarts.config.node_name)
    except BaseException as error:
        cause = _to_operator_error(first_leaf(error))
        if cause is error:
            raise
        raise cause from error


async def _run_agent(restarts: Restarts, agent: Agent) -> bool:
    trio.lowlevel.spawn_system_task(_reap_children, child_pids())
    return await restarts.run(agent)


async def _reap_children(children: set[int]) -> None:
    """Reap inherited child processes when they exit.

    An agent that restarts within the same process is still the parent of the supervisors that it started before, but it
    no longer tracks them as its children.
    """
    while True:
        children = {pid for pid in children if not reap(pid)}
        if not children:
            return
        await trio.sleep(REAP_S)


def is_operator_error(error: BaseException) -> bool:
    """Return whether an agent's failure is a problem of the host or the configuration, as opposed to a bug."""
    return isinstance(error, NodeError | OSError | ContainerError | NetworkError | SchedulerError)


def _to_operator_error(error: BaseException) -> BaseException:
    """Convert an agent failure into an error for the operator. Unexpected exceptions are logged with a traceback."""
    if isinstance(error, OSError):
        where = f"{error.filename}: " if error.filename else ""
        return AgentFailed(f"{where}{error.strerror or error}")
    if is_operator_error(error):
        return error if isinstance(error, NodeError) else AgentFailed(str(error))
    if isinstance(error, Exception):
        log.exception("the agent stopped because of an internal error")
    return error
