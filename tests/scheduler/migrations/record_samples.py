"""Let the code of real releases write `samples.json`: python -m tests.scheduler.migrations.record_samples"""

import json
import tempfile
import zlib
from base64 import b64encode
from pathlib import Path

import msgspec

from tests.scheduler.migrations.samples import FILE
from tests.scheduler.model.test_released_forms import FULL, output_of, request_of
from tests.upgrade import released

PRELUDE = """
import sys, msgspec
from msgspec.msgpack import encode
from msgspec.structs import replace
from scheduler.model.job import JobKind, JobRecord, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.task import *
JOB = JobSpec(name="job", argv=("true",), request=Resources(100, 1 << 24))
"""
RELEASE_1 = """
import pathlib, sys, tempfile
from msgspec.msgpack import encode
from node import output

class ExitedContainer:
    def read_log(self, name, stream, offset, bytes_max):
        first, data = (0, b"a\\nb\\n") if stream == "stdout" else (500, b"end")
        return output.LogChunk(max(offset, first), data[max(0, offset - first):], first + len(data))

with tempfile.TemporaryDirectory() as directory:
    output.OutputStore(pathlib.Path(directory), 10, 1 << 20).adopt(ExitedContainer(), "1.0.1")
    samples = {path.suffix[1:]: path.read_bytes() for path in pathlib.Path(directory).iterdir()}
"""
RELEASE_4 = (
    PRELUDE
    + """
from node.api.workloads.service_routes import ServiceBody, job_spec
from node.containers.volumes.implied import with_root_volume
from scheduler.core.records import AllocationRecord
from scheduler.home.retention import strip_newer_fields
from scheduler.model.service import Service, ServiceEntry, ServiceVersion
from scheduler.model.spec.files import Files, Volume
from scheduler.model.spec.life import Life
from scheduler.model.spec.service import ServiceMember
from scheduler.model.volume_jobs import volume_pin

web = replace(job_spec(msgspec.json.decode(sys.stdin.buffer.read(), type=ServiceBody), ""), kind=JobKind.SERVICE)
instance = replace(web, service=ServiceMember("web", 1, 1))
files = Files(volumes=(Volume("own", "/", "box"),), shm_bytes=1 << 20)
box = with_root_volume(replace(JOB, files=files, life=Life(init=True), constraints=(volume_pin("n2", ["box"]),)))
preempted = "preempted on n2 for job 7001 (tier 2)"
earlier = PreviousAttempt(1, "n2", preempted, Result(exit_code=143, started_unix_s=20.0, ended_unix_s=30.0))
unmet = "a dependency can never be satisfied: job 2001 failed"
samples = {
    "service": ServiceEntry(
        "ana/web", 1, 1, Service("ana", "web", 1, "n1", (ServiceVersion(1, web), ServiceVersion(2, web)), 2)
    ),
    "instance": JobRecord(1001, "ana", instance, 10.0),
    "allocation": AllocationRecord(Allocation(AllocationId(1001, 0, 1), "n1", "ana", instance)),
    "stripped job": JobRecord(2001, "ana", strip_newer_fields(box), 10.0),
    "preempted task": TaskRecord(State.LOST, 2, "n2", reason=preempted, previous=(earlier,)),
    "job cancelled by a user": JobRecord(4001, "ana", JOB, 10.0, cancelled=True, why_cancelled="cancelled by olga"),
    "job cancelled by a dependency": JobRecord(5001, "ana", JOB, 10.0, cancelled=True, why_cancelled=unmet),
}
samples = {name: encode(value) for name, value in samples.items()}
"""
)
RELEASE_7 = (
    PRELUDE
    + """
from node.network.dns.snapshot import Snapshot
from scheduler.model.service import Instance, InstanceState

instance = Instance(AllocationId(1001, 0, 1), "n1", 1, 1, InstanceState.READY, ("10.77.2.2",))
samples = {"names": encode(Snapshot(node="n1", routed=True, bridges=[], services={"web": {"ana": [("n2", instance)]}}))}
"""
)
RELEASE_8 = (
    PRELUDE
    + """
from node.api.schema.job_schema import JobBody, job_spec
from node.history import segment_file
from node.slurm.options.request import Submission, job_body
from node.slurm.options.sbatch_options import SBATCH
from scheduler.core.records import encode_job_row
from scheduler.home.archived import FinishedJob
from scheduler.home.jobs import Job
from scheduler.model.environment import Base

submission = Submission("#!/bin/sh\\ntrue\\n", "a.sh", "/tmp", environment={"HOME": "/home/ana"})
REQUESTS = [
    "", "--mem=1G", "--mem=10M", "--mem=0", "--exclusive", "--exclusive --mem=0", "--exclusive --mem=1G",
    "-N2 -n3 -c2 --mem-per-cpu=100", "--ntasks-per-node=2 -O", "--gpus=4 -N2 --cpus-per-gpu=2 --mem-per-gpu=1G",
    "-n2 --gpus-per-task=a100:1", "--gpus-per-node=2 --ntasks-per-gpu=2", "--hint=nomultithread",
    "--tres-per-task=gres/gpu:1",
]

def spec_of(options):
    body = job_body(SBATCH.parse(options.split()).values, submission)
    return job_spec(msgspec.json.decode(msgspec.json.encode(body), type=JobBody), "")

spec = spec_of("-n1 -c2 --mem-per-cpu=16M")
base = Base.create("ana", spec.env)
record = JobRecord(3001, "ana", replace(spec, env=base.share(spec.env)), 10.0, cancelled=True)
job = Job(record, since_s=0.0)
job.resume()
samples = {
    "script": encode_job_row(record),
    "specs by options": encode({options: spec_of(options) for options in REQUESTS}),
    "environment": base.encode(),
    "environment key": base.key.encode(),
    "segment": segment_file.build([FinishedJob("n1", job, ())], 10.0),
}
"""
)
RELEASE_10 = (
    PRELUDE
    + """
import pathlib, tempfile, trio
from node.containers.allocations.container_spec import labels_of
from node.features.backup import archive, summary
from node.ledger.backups import LedgerBackups
from node.ledger.sqlite.ledger import SqliteLedger
from scheduler.model.actions import Put
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.service import ServiceMember

row = encode(["partition/day", 1, 1, {"type": "partition", "propagate": "STACK"}])

async def node_backup(directory):
    ledger = await SqliteLedger.open(directory / "ledger.db")
    await ledger.require_version(10)
    await ledger.commit([Put("settings", "partition/day", row)])
    chunks = await LedgerBackups(ledger.copy, directory / "copy", "n1", "main").make(for_clients=True)
    return b"".join([chunk async for chunk in chunks])

backup = archive.ClusterBackup(
    cluster="main", unix_s=0, keys="", gossip_port=1, api_port=2, routed=True, ha_disabled=False,
    ledgers={"n1": {"settings": {"partition/day": row}}}, files={},
)
writer = archive.Writer(archive.new_recipient("correct horse"))
pieces = [writer.start(summary.for_clients(backup)), writer.add(b"a"), writer.add(b"b" * 100), writer.finish()]
web = replace(JOB, project="shop", deploy=Deploy(("www",)), service=ServiceMember("web", 1, 1))
samples = {
    "cluster backup": b"".join(pieces),
    "container labels": encode(labels_of(Allocation(AllocationId(1001, 0, 1), "n1", "ana", web))),
}
with tempfile.TemporaryDirectory() as directory:
    samples["node backup"] = trio.run(node_backup, pathlib.Path(directory))
"""
)


def samples_of(number: int, script: str, directory: Path) -> dict[str, bytes]:
    assert not released.export(directory, released.COMMITS[number - 1])
    (file := directory / "compose.yaml").write_text(FULL)
    request = request_of(directory, file) if number == 4 else b""
    output = output_of(directory, f"{script}\nsys.stdout.buffer.write(encode(samples))", request)
    return {f"0.{number} {name}": content for name, content in msgspec.msgpack.decode(output).items()}


if __name__ == "__main__":
    samples = {}
    for release in ((1, RELEASE_1), (4, RELEASE_4), (7, RELEASE_7), (8, RELEASE_8), (10, RELEASE_10)):
        with tempfile.TemporaryDirectory() as code:
            samples |= samples_of(*release, Path(code))
    texts = {name: b64encode(zlib.compress(content)).decode() for name, content in samples.items()}
    FILE.write_text(json.dumps(texts, indent=0) + "\n")
