"""The bytes of earlier releases convert without loss, and the same labels and variables of a new spec stay plain."""

from base64 import b64decode
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from node.api.schema.job_schema import JobBody, job_spec
from node.api.schema.partial_spec import changed_spec
from node.api.workloads.service_routes import ServiceBody
from node.base.errors import InvalidValue
from node.containers.allocations.container_spec import allocation_of, labels_of
from node.history import segment_file
from scheduler.core.records import ALLOCATIONS, JOBS, SERVICES, TASKS, AllocationRecord, read_jobs, read_table
from scheduler.migrations.rows import FORMAT_ROW, conversions, converted, with_changes
from scheduler.migrations.specs import secrets_hash, upgrade, upgrade_spec
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import ArrayRange, JobKind, JobSpec
from scheduler.model.option_row import RANGE, TEMPLATE
from scheduler.model.resources import Resources
from scheduler.model.service import ServiceEntry
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.files import Files, Secret, Volume
from scheduler.model.spec.life import Life
from scheduler.model.spec.placement import Placement
from scheduler.model.spec.service import ServiceMember
from scheduler.model.spec.sizing import MemoryUnit, Sizing
from scheduler.model.task import Allocation, AllocationId, TaskRecord
from scheduler.model.used_options import option_preventing, used_options
from scheduler.model.validate import validate
from scheduler.model.volume_jobs import volume_pin
from scheduler.placement.affinity import selectors_of
from tests.scheduler.migrations.samples import old_ledger, stored

JOB = JobSpec("job", ("true",), Resources(100, 1 << 24))
WEB = replace(JOB, kind=JobKind.SERVICE)
SIZING = Sizing(memory_per=MemoryUnit.CORE, has_task_count=True, cpus_per_task=2)


def requested(**fields):
    return job_spec(msgspec.convert({"argv": ["true"], **fields}, ServiceBody), "")


def patched(old, **fields):
    return changed_spec(old, job_spec(msgspec.convert(fields, ServiceBody), ""), fields)


def jobs_of(rows):
    return {record.id: record for record in read_jobs(rows)}


def test_labels_and_variables_of_a_service_become_fields_in_every_table():
    rows = converted(old_ledger())
    versions = read_table(rows, SERVICES, ServiceEntry)["ana/web"].value.versions
    allocation = read_table(rows, ALLOCATIONS, AllocationRecord)["1001.0.1"].allocation
    spec = versions[0].spec
    assert (spec.project, set(spec.deploy.aliases), spec.deploy.is_global) == ("shop", {"www", "site"}, True)
    assert [secret.mode for secret in spec.files.secrets] == [0o440, 0o444]
    assert (spec.files.external_volumes, spec.deploy.volumes) == (("rows",), ("/cache",))
    assert (spec.placement.labels, spec.constraints, dict(spec.env).keys()) == ((), (), {"A", "Z"})
    assert versions[1].spec == spec
    assert allocation.spec == jobs_of(rows)[1001].spec == replace(spec, service=ServiceMember("web", 1, 1))


def test_finished_job_regains_its_stripped_parts_and_its_root_volume():
    files = Files(volumes=(Volume("own", "/", "box"),), shm_bytes=1 << 20)
    spec = replace(JOB, files=files, life=Life(init=True), constraints=(volume_pin("n2", ["box"]),))
    assert jobs_of(converted(old_ledger()))[2001].spec == spec


def test_variables_in_a_shared_environment_become_the_sizing():
    rows = converted(old_ledger())
    spec = jobs_of(rows)[3001].spec
    assert spec.sizing == SIZING
    assert {"HOME", "SLURM_MEM_PER_CPU"} & dict(spec.env).keys() == {"HOME"}
    assert b"HOME" not in rows[JOBS]["3001"]


def test_archived_job_is_converted_when_it_is_read(tmp_path):
    (file := tmp_path / "segment").write_bytes(stored("0.8 segment"))
    (finished,) = segment_file.unpack("n1", segment_file.read_piece(file, 1, 0), [3001])
    assert finished.job.spec.sizing == SIZING


def test_texts_of_reasons_become_fields():
    rows = converted(old_ledger())
    jobs = jobs_of(rows)
    assert (jobs[4001].canceller, bool(jobs[4001].unmet), jobs[5001].unmet) == ("olga", False, True)
    task = read_table(rows, TASKS, TaskRecord)["2001.0"]
    assert (task.previous[0].preempted_unix_s, task.preempted_unix_s) == (30.0, jobs[2001].submitted_unix_s)


def test_interrupted_conversion_continues_where_it_stopped():
    changes = conversions(old_ledger())
    assert changes[-1] == FORMAT_ROW
    for count in range(len(changes)):
        remaining = conversions(with_changes(old_ledger(), changes[:count]))
        assert remaining == changes[count:]
    assert conversions(converted(old_ledger())) == []


def test_recorded_format_skips_all_but_the_hosts_own_tables():
    assert [change.table for change in conversions(with_changes(old_ledger(), [FORMAT_ROW]))] == [ALLOCATIONS]


def test_damaged_rows_stay_for_the_check():
    rows = {JOBS: {"1001": b"\xc1", "3001": stored("0.8 script")}, TASKS: {"2001.0": stored("0.4 preempted task")}}
    assert conversions(rows) == [FORMAT_ROW]


def test_containers_of_the_previous_release_and_of_this_one_have_their_allocations():
    spec = replace(JOB, project="shop", deploy=Deploy(("www",)), service=ServiceMember("web", 1, 1))
    allocation = Allocation(AllocationId(1001, 0, 1), "n1", "ana", spec)
    old_labels = msgspec.msgpack.decode(stored("0.10 container labels"))
    assert b"alias=www" in b64decode(old_labels[0][1])
    for labels in (old_labels, labels_of(allocation)):
        assert allocation_of(SimpleNamespace(labels=labels)) == allocation


def test_mode_label_of_replaced_secrets_grants_no_access():
    label = f"fofoca.readable={secrets_hash([Secret('former')])}.1"
    spec = replace(WEB, files=Files(secrets=(Secret("key"),)), placement=Placement(labels=(label,)))
    assert upgrade_spec(spec, True) == replace(spec, placement=Placement())


def test_labels_and_variables_of_services_are_plain_text_in_other_jobs():
    labels = Placement(labels=("alias=db", "restart=on-failure", "fofoca.mode=global"))
    spec = replace(JOB, placement=labels, env=(("FOFOCA_ANONYMOUS_VOLUMES", "/a"),))
    assert upgrade(spec) is spec


@pytest.mark.parametrize("label", ["alias=x", "compose=x", "fofoca.mode=global", "restart=on-failure"])
def test_label_of_a_new_spec_is_only_a_label(label):
    spec = requested(placement={"labels": [label]})
    assert (spec.project, spec.deploy, spec.placement.labels) == ("", Deploy(), (label,))
    for current in (spec, patched(spec, image="other"), patched(requested(), placement={"labels": [label]})):
        assert upgrade_spec(current, True) == current
    assert patched(spec, placement={"labels": []}) == requested() == requested(literal_labels=True)


def test_slurm_variables_of_a_new_script_are_only_variables():
    env = {"SLURM_MEM_PER_CPU": "5", "SLURM_SUBMIT_DIR": "/tmp"}
    spec = upgrade(job_spec(msgspec.convert({"script": {"text": "#!/bin/sh\n"}, "env": env}, JobBody), ""))
    assert (spec.sizing, dict(spec.env)) == (None, env)


def test_former_target_of_a_root_volume_is_refused():
    with pytest.raises(InvalidSpec, match="reserved"):
        validate(replace(JOB, files=Files(volumes=(Volume("own", "/.root-volume", "box"),))))


def test_partial_update_keeps_typed_fields():
    secret = {"name": "key", "content": "eA=="}
    files = {"secrets": [secret | {"group_id": 33}], "volumes": [{"name": "own", "folder": "db", "target": "/d"}]}
    old = requested(deploy={"aliases": ["www"]}, files=files | {"external_volumes": ["db"]})
    new = patched(old, placement={"labels": ["tier=web"]}, files={"secrets": [secret]})
    assert new == replace(old, placement=Placement(labels=("tier=web",)))
    assert patched(old, files={"volumes": []}).files.external_volumes == ()
    assert patched(old, files={"secrets": [secret | {"group_id": None}]}).files.secrets[0].mode == 0o400


def test_job_with_service_options_is_refused():
    with pytest.raises(InvalidValue, match="Only a service"):
        job_spec(JobBody(argv=("true",), deploy=Deploy(is_global=True)), "")


def test_placement_rule_still_selects_a_project_by_its_former_label():
    assert "label:compose=shop" in selectors_of(0, replace(JOB, project="shop"))


def test_option_uses_no_fast_path_unless_its_row_allows_one():
    array = replace(JOB, array=ArrayRange(0, 99), life=Life(init=True))
    assert (option_preventing(RANGE, array), option_preventing(TEMPLATE, array)) == ("", "")
    with_secret = replace(array, files=Files(secrets=(Secret("key"),)))
    assert (option_preventing(RANGE, with_secret), option_preventing(TEMPLATE, with_secret)) == ("", "--secret")

    class Extended(JobSpec, frozen=True):
        timezone: str = ""

    extended = Extended("job", ("true",), JOB.request, timezone="UTC")
    assert "timezone" in {row.field for row in used_options(extended)}
    assert option_preventing(RANGE, extended) == "`timezone`"
