"""Use PSI/J to run jobs that succeed, fail, time out and are cancelled, and to attach to a job from a second
executor.
"""

from datetime import timedelta
from pathlib import Path

from psij import Job, JobAttributes, JobExecutor, JobSpec, JobState, ResourceSpecV1
from psij.executors.batch.slurm import SlurmExecutorConfig

CONFIG = SlurmExecutorConfig(queue_polling_interval=1, initial_queue_polling_delay=1)


def job(line, limit_s=600, output="/dev/null"):
    return Job(
        JobSpec(
            executable="/bin/sh",
            arguments=["-c", line],
            directory=Path.cwd(),
            stdout_path=Path(output).absolute(),
            attributes=JobAttributes(duration=timedelta(seconds=limit_s), queue_name="all"),
            resources=ResourceSpecV1(node_count=1, processes_per_node=1, memory=100 << 20),
        )
    )


executor = JobExecutor.get_instance("slurm", config=CONFIG)
good = job("cat $PSIJ_NODEFILE", output="out")
bad = job("exit 3")
late = job("sleep 600", 4)
long = job("sleep 600")
for batch_job in (good, bad, late, long):
    executor.submit(batch_job)
assert good.wait().state is JobState.COMPLETED
assert Path("out").read_text().startswith("n")
failed = bad.wait()
assert (failed.state, failed.exit_code) == (JobState.FAILED, 3)
long.wait(target_states=[JobState.ACTIVE])
attached = Job()
JobExecutor.get_instance("slurm", config=CONFIG).attach(attached, long.native_id)
attached.wait(target_states=[JobState.ACTIVE])
attached.cancel()
cancelled = long.wait()
ended = late.wait()
assert cancelled.state is JobState.CANCELED, cancelled
assert ended.state is JobState.FAILED, ended
assert "time limit" in ended.message
