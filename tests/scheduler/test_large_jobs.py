"""Jobs at the limits on dependencies, steps, array lists and ranks finish, with work that is linear in their size."""

import cProfile
from collections import deque

import pytest
from msgspec.structs import replace

from node.api.schema.syntax import parse_array
from scheduler.core.records import TABLES
from scheduler.home.home_only_fields import with_short_array
from scheduler.model.actions import Put, Send
from scheduler.model.codec import decode, encode
from scheduler.model.condition import AWAITING_GANG, Condition
from scheduler.model.config import SchedulerConfig
from scheduler.model.events import GossipReceived, MemberUp, MessagesReceived, SubmitJob, SubmitJobs, Timer
from scheduler.model.gossip import encode_gossip
from scheduler.model.job import ArrayRange, JobSpec, State
from scheduler.model.messages import Admit, Admitted, ConditionChanged, Ended, Reserved, StartCommand, Started
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import After, Dependency, Queueing
from scheduler.model.task import AllocationId, Result
from scheduler.scheduler import Scheduler

SPEC = JobSpec("job", ("true",), Resources(1, 1 << 20))
CAPACITY = Resources(1_000_000, 1 << 40)


class Home:
    """A home and queue leader whose other nodes admit every task. `traffic_bytes` counts its rows and messages."""

    def __init__(self, nodes: int = 1) -> None:
        self.nodes = nodes
        self.now = 0.0
        self.traffic_bytes = 0
        self.running = deque()
        self.disk = {table: {} for table in TABLES}
        self.start(1)

    def start(self, boot_epoch: int) -> None:
        self.machine = Scheduler(SchedulerConfig(history_jobs=20_000), "n1", 1, boot_epoch, 0)
        self._apply(self.machine.restore(self.now, self.now, self.disk))
        for number in range(2, self.nodes + 2):
            report = Report(f"n{number}", number, 1, 1, CAPACITY, CAPACITY)
            self.handle(MemberUp(f"n{number}", number, 1))
            self.handle(GossipReceived(f"n{number}", "report", encode_gossip(report)))

    def handle(self, event):
        outcome = self.machine.handle(self.now, event)
        self._apply(outcome)
        return outcome.answer

    def submit(self, **fields) -> int:
        return self.handle(SubmitJob("ana", replace(SPEC, **fields), self.now))

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.handle(Timer())

    def finish(self, count: int) -> None:
        """Let tasks succeed one after another."""
        for _ in range(count):
            for _ in range(100):
                if not self.running:
                    self.wait(0.1)
            node, id_ = self.running.popleft()
            self.handle(MessagesReceived(node, *encode([Ended(id_, Result(exit_code=0))])))
            self.wait(0.005)

    def _apply(self, first) -> None:
        outcomes = deque([first])
        while outcomes:
            outcome = outcomes.popleft()
            for change in outcome.changes:
                if isinstance(change, Put):
                    self.disk[change.table][change.key] = change.value
                    self.traffic_bytes += len(change.value)
            for sent in (action for action in outcome.actions if isinstance(action, Send)):
                self.traffic_bytes += len(sent.message)
                for message in [sent.message] if sent.to == "n1" else encode(self._responses(sent)):
                    outcomes.append(self.machine.handle(self.now, MessagesReceived(sent.to, message)))

    def _responses(self, sent: Send):
        for item in decode(sent.message):
            if isinstance(item, StartCommand):
                yield self._run(sent.to, item.id)
            elif isinstance(item, Admit) and item.reserve_s:
                yield Reserved(item.job, item.tasks)
            elif isinstance(item, Admit):
                yield Admitted(item.job, item.tasks)
                # The barrier's cost depends on the order in which the members arrive.
                for task in reversed(item.tasks):
                    id_ = AllocationId(item.job, *task)
                    at_barrier = ConditionChanged(id_, Condition(activity=AWAITING_GANG))
                    yield at_barrier if item.awaits_gang else self._run(sent.to, id_)

    def _run(self, node: str, id_: AllocationId) -> Started:
        self.running.append((node, id_))
        return Started(id_)


def finish_before(home: Home, count: int, merge: int) -> Home:
    """Check that a job starts exactly when `count` more tasks have succeeded."""
    home.finish(count - 1)
    assert home.machine.job_state(merge) is State.PENDING
    home.finish(2)
    assert home.machine.job_state(merge) is State.SUCCEEDED
    return home


def merge_of_elements(size: int) -> Home:
    home = Home()
    array = home.submit(array=ArrayRange(0, size - 1))
    after = tuple(Dependency(After.OK, array, task=index) for index in range(size))
    merge = home.submit(queueing=Queueing(after=after))
    assert f"and {size - 5:,} more" in home.machine.explain(merge).summary
    return finish_before(home, size, merge)


def workflow(size: int) -> Home:
    home = Home()
    needs = [(), *[(0,)] * (size - 2), tuple(range(1, size - 1))]
    ids = home.handle(SubmitJobs(tuple(SubmitJob("ana", SPEC, 0.0, needs=needed) for needed in needs), 0.0))
    return finish_before(home, size - 1, ids[-1])


def listed_array(size: int) -> Home:
    home = Home()
    job = home.submit(array=parse_array(",".join(map(str, range(0, 3 * size, 3))) + "%10"))
    home.finish(size)
    assert home.machine.job_state(job) is State.SUCCEEDED
    return home


def gang(size: int) -> Home:
    home = Home(size // 128)
    job = home.submit(gang=Gang(nodes=size // 128, tasks_per_node=128))
    home.finish(size)
    assert home.machine.job_state(job) is State.SUCCEEDED
    return home


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [merge_of_elements, workflow, listed_array, gang])
def test_work_is_linear_in_the_size(scenario):
    calls = []
    traffic_bytes = []
    for size in (256, 768):
        with cProfile.Profile() as profile:
            traffic_bytes.append(scenario(size).traffic_bytes)
        calls.append(sum(entry.callcount for entry in profile.getstats()))
    assert calls[1] < 3.6 * calls[0]
    assert traffic_bytes[1] < 3.6 * traffic_bytes[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "size"), [(merge_of_elements, 10_000), (workflow, 10_000), (listed_array, 10_000), (gang, 65_536)]
)
def test_job_at_the_limit_finishes(scenario, size):
    assert scenario(size).traffic_bytes < 6000 * size


def test_dependencies_that_were_not_stored_yet_are_satisfied_again_after_a_restart():
    home = Home()
    after = tuple(Dependency(After.OK, home.submit()) for _ in range(202))
    merge = home.submit(queueing=Queueing(after=after))
    home.finish(195)
    home.running.clear()
    home.start(2)
    finish_before(home, 7, merge)


@pytest.mark.parametrize("sent", [[0], [1, 4, 998_001], [250_000, 9]])
def test_shortened_array_gives_tasks_the_same_ids_and_bounds(sent):
    array = parse_array(",".join(str(number**2) for number in range(1000)))
    short = with_short_array(replace(SPEC, array=array), sent).array
    assert len(short.listed) <= len(sent) + 2
    assert len(short) == 1000
    for index in (array.first, *sent, array.last):
        assert short.indices().index(index) == array.indices().index(index)


def test_tasks_of_the_longest_list_do_not_carry_it():
    home = Home()
    home.submit(array=parse_array(",".join(map(str, range(0, 200_000, 2))) + "%10"))
    home.traffic_bytes = 0
    home.finish(30)
    assert home.traffic_bytes < 100_000
