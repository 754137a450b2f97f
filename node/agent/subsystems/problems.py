"""The list of problems, and the messages about it."""

from node.agent.parts import BaseParts, SchedulerParts
from node.agent.problems.gathering import FactSources
from node.agent.problems.local_facts import LocalFactsPublisher
from node.agent.problems.sender import Courier, ProblemSender
from node.agent.subsystems.wiring import Wiring
from node.base.supervision import start_supervised
from node.problems.problem_list import ProblemList
from node.problems.receivers import Channel, Receivers


def start(wiring: Wiring, base: BaseParts, parts: SchedulerParts) -> None:
    config = wiring.config
    courier = Courier(config.cluster.name, base.peers.name, parts.notifier)
    receivers = Receivers(base.peers.name, base.store, base.credentials, Channel(courier.check, courier.send_test))
    local = LocalFactsPublisher(config, base, parts, is_host=base.protection is not None)
    problems = ProblemList(FactSources(wiring, base, parts, local, receivers).gather)
    start_supervised(wiring.nursery, local.run)
    wiring.host_tasks.append(ProblemSender(courier, problems, receivers, parts.hosts).run)
    wiring.api.add(ProblemList, problems)
    wiring.api.add(Receivers, receivers)
