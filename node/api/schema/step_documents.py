"""The API documents for the steps that `srun` starts in a task."""

import msgspec

from scheduler.model.gpu_usage import GpuUsage


class StepDetailsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Further usage of a finished step.

    - `system_s`: the part of the step's CPU time that was spent in the kernel.
    - `mean_peak_bytes`: the mean of the tasks' memory peaks.
    - `peak_node`: the node of the task with the highest peak.
    - `read_bytes`, `written_bytes`: the most that one task has read and written, also through pipes.
    """

    system_s: float
    mean_peak_bytes: int
    peak_node: str
    read_bytes: int
    written_bytes: int


class StepDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A step that `srun` started in a job. `ended_unix_s` is 0 while the step is running.

    - `time_limit_s`: the step's own time limit while it is running, or 0.
    - `timed_out`: whether the step was stopped at that limit.
    - `oom_ruled_out`: whether the step was killed, and lack of memory is known not to be the cause.
    - `peak_bytes`: the memory of the largest process. It is 0 if the step's usage was not measured.
    """

    id: int
    name: str
    tasks: int
    nodes: list[str]
    code: int
    started_unix_s: float
    ended_unix_s: float
    cpu_s: float
    peak_bytes: int
    time_limit_s: int = 0
    timed_out: bool = False
    oom_ruled_out: bool = False
    details: StepDetailsDocument | None = None


class TaskStepsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The steps of a task, and the task's total usage while it is running."""

    task: int
    steps: list[StepDocument]
    cpu_s: float
    memory_bytes: int
    gpu: GpuUsage | None = None
