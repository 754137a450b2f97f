"""Specs convert between the current form and that of earlier releases without loss, and only where they must."""

from base64 import b64decode
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from node.api.schema.job_schema import JobBody, job_spec
from node.api.schema.partial_spec import changed_spec
from node.api.workloads.service_routes import ServiceBody
from node.base.errors import InvalidValue
from node.containers.allocations.container_spec import allocation_of, labels_of
from scheduler.core.effects import Effects
from scheduler.core.records import JOBS, SERVICES, read_table
from scheduler.model.job import ArrayRange, JobKind, JobRecord, JobSpec
from scheduler.model.label_form import downgrade_spec, in_label_form
from scheduler.model.migrations import secrets_hash, upgrade, upgrade_spec
from scheduler.model.option_row import RANGE, TEMPLATE
from scheduler.model.resources import Resources
from scheduler.model.service import Service, ServiceEntry, ServiceVersion
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.files import Files, Secret, Volume
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.life import Life
from scheduler.model.spec.placement import Placement
from scheduler.model.spec.service import ServiceMember
from scheduler.model.task import Allocation, AllocationId
from scheduler.model.used_options import option_preventing, used_options
from scheduler.model.volume_jobs import volume_pin
from scheduler.placement.affinity import selectors_of

JOB = JobSpec("job", ("true",), Resources(100, 1 << 24))
WEB = replace(JOB, kind=JobKind.SERVICE)
names = st.lists(st.text("abc-", min_size=1, max_size=30), max_size=5, unique=True).map(sorted).map(tuple)


@st.composite
def services(draw):
    mounted = draw(names)
    volumes = tuple(Volume("own", f"/{name}", name) for name in mounted)
    access = st.tuples(st.sampled_from((None, 0, 33)), st.booleans())
    secrets = tuple(
        Secret(name, sealed=b"x", group_id=group, world_readable=everyone)
        for name in draw(names)
        for group, everyone in [draw(access)]
    )
    root = (Volume("own", "/", "container.box"),) * draw(st.booleans())
    return replace(
        WEB,
        project=draw(st.sampled_from(("", "shop"))),
        env=(("A", "1"), ("Z", "2")),
        placement=Placement(labels=draw(names)),
        constraints=(volume_pin("n1", mounted),) if mounted else (),
        files=Files(volumes=volumes + root, secrets=secrets, external_volumes=mounted[: draw(st.integers(0, 5))]),
        deploy=Deploy(draw(names), draw(st.booleans()), draw(st.booleans()), draw(names), draw(names)),
    )


def requested(**fields):
    return job_spec(msgspec.convert({"argv": ["true"], **fields}, ServiceBody), "")


def patched(old, **fields):
    return changed_spec(old, job_spec(msgspec.convert(fields, ServiceBody), ""), fields)


@given(services())
def test_label_form_has_no_typed_fields_and_converts_back(spec):
    old = downgrade_spec(spec, True)
    assert (old.project, old.deploy, old.files.external_volumes, old.files.root_volume) == ("", Deploy(), (), "")
    assert all(secret.mode == 0o400 for secret in old.files.secrets)
    assert upgrade_spec(old, True) == spec
    assert upgrade_spec(spec, True) is spec


def test_rows_of_both_forms_are_read():
    record = JobRecord(1001, "ana", replace(JOB, project="shop"), 0.0)
    before = Effects(0.0).row(in_label_form(record))
    after = Effects(0.0).row(record)
    assert (b"compose=shop" in before, b"compose=shop" in after) == (True, False)
    assert read_table({JOBS: {"1": before, "2": after}}, JOBS, JobRecord) == {"1": record, "2": record}


def test_container_stores_its_allocation_in_the_label_form():
    spec = replace(WEB, project="shop", deploy=Deploy(("www",)), service=ServiceMember("web", 1, 1))
    allocation = Allocation(AllocationId(1001, 0, 1), "n1", "ana", spec)
    labels = labels_of(allocation)
    assert b"alias=www" in b64decode(labels[0][1])
    assert allocation_of(SimpleNamespace(labels=labels)) == allocation


def test_every_stored_version_of_a_service_is_converted():
    versions = tuple(ServiceVersion(number, replace(WEB, deploy=Deploy((f"v{number}",)))) for number in (1, 2))
    entry = ServiceEntry("ana/web", 1, 1, Service("ana", "web", 1, "n1", versions, 2))
    row = Effects(0.0).row(in_label_form(entry))
    assert (b"alias=v1" in row, b"alias=v2" in row, b"deploy" in row) == (True, True, False)
    assert read_table({SERVICES: {"ana/web": row}}, SERVICES, ServiceEntry) == {"ana/web": entry}


def test_finished_job_regains_its_stripped_parts():
    spec = replace(JOB, life=Life(init=True), gang=Gang(nodes=2, within="rack"))
    row = msgspec.to_builtins(JobRecord(1001, "ana", replace(spec, life=Life(), gang=Gang(nodes=2)), 0.0))
    row["spec"]["stripped"] = msgspec.msgpack.encode({"life": spec.life, "gang": spec.gang})
    assert read_table({JOBS: {"1001": msgspec.msgpack.encode(row)}}, JOBS, JobRecord)["1001"].spec == spec


def test_mode_label_of_replaced_secrets_grants_no_access():
    label = f"fofoca.readable={secrets_hash([Secret('former')])}.1"
    spec = replace(WEB, files=Files(secrets=(Secret("key"),)), placement=Placement(labels=(label,)))
    assert upgrade_spec(spec, True) == replace(spec, placement=Placement())


def test_labels_and_variables_of_services_are_plain_text_in_other_jobs():
    labels = Placement(labels=("alias=db", "restart=on-failure", "fofoca.mode=global"))
    spec = replace(JOB, placement=labels, env=(("FOFOCA_ANONYMOUS_VOLUMES", "/a"),))
    assert upgrade(spec) is spec


def test_literal_label_is_only_a_label():
    spec = requested(placement={"labels": ["fofoca.mode=global"]}, literal_labels=True, project="shop")
    assert (spec.deploy.is_global, spec.placement.labels) == (False, ("fofoca.mode=global",))
    assert upgrade_spec(spec, True) == downgrade_spec(spec, True) == spec
    assert requested(literal_labels=True) == requested()
    assert patched(spec, image="other").literal_labels
    assert not patched(spec, placement={"labels": ["tier=web"]}).literal_labels


def test_spec_that_the_label_form_would_change_is_never_converted():
    spec = replace(WEB, deploy=Deploy(volumes=("/a:b",)))
    assert downgrade_spec(spec, True) is spec


def test_partial_update_keeps_typed_fields_and_translates_old_labels():
    secret = {"name": "key", "content": "eA=="}
    files = {"secrets": [secret | {"group_id": 33}], "volumes": [{"name": "own", "folder": "db", "target": "/d"}]}
    old = requested(deploy={"aliases": ["www"]}, files=files | {"external_volumes": ["db"]})
    new = patched(old, placement={"labels": ["tier=web", "compose=shop"]}, files={"secrets": [secret]})
    assert new == replace(old, project="shop", placement=Placement(labels=("tier=web",)))
    assert patched(old, files={"volumes": []}).files.external_volumes == ()
    assert patched(old, files={"secrets": [secret | {"group_id": None}]}).files.secrets[0].mode == 0o400


def test_job_with_service_options_is_refused():
    with pytest.raises(InvalidValue, match="Only a service"):
        job_spec(JobBody(argv=("true",), deploy=Deploy(is_global=True)), "")


def test_placement_rule_still_selects_a_project_by_its_former_label():
    assert "label:compose=shop" in selectors_of(0, replace(JOB, project="shop"))


def test_encoding_of_a_plain_value_is_untouched():
    record = JobRecord(1001, "ana", JOB, 0.0)
    assert in_label_form(record) is upgrade(record) is record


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
