"""A home node adopts the checkpoints of a gang from reports that can be delayed or lost."""

from msgspec.structs import replace

from scheduler.home.checkpoints import checkpoints_of
from scheduler.home.jobs import Job
from scheduler.model.actions import RemoveArchives
from scheduler.model.checkpoint import Checkpoint, CheckpointReport
from scheduler.model.codec import encode
from scheduler.model.condition import Condition
from scheduler.model.events import MessagesReceived
from scheduler.model.job import Constraint, JobRecord, JobSpec, Operator, State
from scheduler.model.messages import ConditionChanged
from scheduler.model.spec.files import Files
from scheduler.model.spec.gang import Gang
from scheduler.model.task import AllocationId, PreviousAttempt, Result, TaskRecord
from tests.scheduler.cluster import SPEC, Cluster

GANG = replace(SPEC, gang=Gang(nodes=2))


class TrainingJob:
    """A running job, by default a gang of two ranks. The test supplies the reports of its nodes."""

    def __init__(self, spec: JobSpec = GANG) -> None:
        self.cluster = Cluster(run_mean_s=1e6, labels=[("files", "transfers,checkpoints,resume")])
        files = Files(artifacts=("model",), checkpoint_interval_s=20.0)
        self.id = self.cluster.submit("n1", replace(spec, files=files))
        self.cluster.run(3)
        self.home = self.cluster.agent("n1")
        self.nodes = [task.node for task in self.home.job(self.id).tasks]
        self.deleted: set[str] = set()

    def report(self, rank: int, save: int, *, lasts_s: float = 10.0, **fields: object) -> None:
        """Report a rank's save, which is written at 20 times its number."""
        report = CheckpointReport(Checkpoint(f"{rank}:{save}", 1, 20.0 * save), 20.0 * save, 20.0 * save + lasts_s)
        condition = Condition(checkpoint=replace(report, **{"number": save, **fields}))
        (message,) = encode([ConditionChanged(AllocationId(self.id, rank, 1), condition)], 1 << 20)
        event = MessagesReceived(self.nodes[rank], message)
        for action in self.home.handle(self.cluster.world.kernel.now, event).actions:
            if isinstance(action, RemoveArchives):
                self.deleted.update(action.digests)

    def report_all(self, save: int, **fields: object) -> None:
        for rank in (1, 0):
            self.report(rank, save, **fields)

    def checkpoints(self) -> list[str | None]:
        return [task.checkpoint and task.checkpoint.digest for task in self.home.job(self.id).tasks]


def test_delayed_reports_do_not_return_a_gang_to_deleted_checkpoints() -> None:
    job = TrainingJob()
    for save in (1, 2, 3, 1):
        job.report_all(save)
    assert (job.checkpoints(), job.deleted) == (["0:3", "1:3"], {"0:1", "1:1"})


def test_saves_without_a_pause_count_if_all_ranks_have_written_equally_often() -> None:
    job = TrainingJob()
    job.report_all(1, lasts_s=0.1)
    job.report(1, 2, lasts_s=0.1, number=3)
    job.report(0, 2, lasts_s=0.1)
    assert job.checkpoints() == ["0:1", "1:1"]


def test_small_write_of_a_rank_counts_as_a_log_only_once_the_rank_is_two_saves_behind() -> None:
    job = TrainingJob()
    job.report(1, 1, is_minor=True)
    job.report(0, 1)
    job.report(0, 2)
    assert job.checkpoints() == ["0:1", "1:1"]
    job.report(1, 1, lasts_s=60, is_minor=True)
    job.report(0, 3)
    assert job.checkpoints() == ["0:3", None]


def test_checkpoint_of_a_lost_attempt_that_may_continue_is_not_deleted() -> None:
    job = TrainingJob(replace(SPEC, constraints=(Constraint("node", Operator.IN, ("n2",)),)))
    job.cluster.world.hosts["n2"].lose_power()
    job.cluster.run(120)
    assert job.home.job(job.id).tasks[0].state is State.PENDING
    job.report(0, 1)
    assert not job.deleted


def test_task_that_an_earlier_release_has_stored_resumes_from_its_last_artifacts() -> None:
    job = Job(JobRecord(1001, "user", replace(SPEC, files=Files(artifacts=("model",), resume=True)), 0.0), 0.0)
    attempt = PreviousAttempt(1, "n2", result=Result(exit_code=1, artifacts="saved"))
    job.put(0, TaskRecord(State.PENDING, 1, previous=(attempt,)))
    assert checkpoints_of(job, [0]) == ((0, "saved"),)
