"""Tests for the sharing of environments, and for the limits on the parts of a spec."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.records import ALLOCATION_SPECS, ENVIRONMENTS, JOBS, AllocationRecord, read_jobs
from scheduler.executor.allocation_rows import AllocationRows
from scheduler.model.actions import Put
from scheduler.model.environment import Base
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import UpdateJob
from scheduler.model.job import Constraint, Operator
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec_size import COMMAND_BYTES_MAX, STRING_BYTES_MAX, STRING_OVERHEAD_BYTES
from scheduler.model.task import Allocation, AllocationId
from scheduler.model.validate import validate
from tests.scheduler.cluster import SPEC, Cluster

HELD = replace(SPEC, queueing=Queueing(hold=True))
VARIABLES = st.lists(st.tuples(st.sampled_from("abcde"), st.sampled_from("xy"))).map(tuple)


def modules(prefix, count=100):
    return tuple((f"{prefix}{number}", f"{number:0300}") for number in range(count))


@given(VARIABLES, VARIABLES)
def test_sharing_preserves_any_environment(base, variables):
    shared = Base.create("ana", base).share(variables)
    assert msgspec.msgpack.encode(shared) == msgspec.msgpack.encode(variables)


def test_storage_follows_the_differences_between_environments():
    cluster = Cluster(1)
    for number in range(100):
        loaded = modules("LATER", 20) if number > 10 else ()
        cluster.submit("n1", replace(HELD, env=(*modules("AB"[number % 2]), ("PWD", str(number)), *loaded)))
    disk = cluster.world.hosts["n1"].disk
    assert len(disk[ENVIRONMENTS]) == 4
    assert sum(map(len, disk[JOBS].values())) < 120_000
    for records in ([job.record for job in cluster.agent("n1").jobs_of("user")], list(read_jobs(disk))):
        assert len({id(variable) for record in records for variable in record.spec.env}) < 1000


def test_update_changes_only_its_own_job():
    cluster = Cluster(1)
    first, second = (cluster.submit("n1", replace(HELD, env=modules("A"))) for _ in range(2))
    host = cluster.world.hosts["n1"]
    changed = (*modules("A")[1:], ("X", "1"))
    host.request(UpdateJob(first, replace(cluster.agent("n1").job(first).spec, env=changed)), lambda _: None)
    cluster.run(1)
    assert {record.id: record.spec.env for record in read_jobs(host.disk)} == {first: changed, second: modules("A")}


def test_tasks_on_a_node_share_a_large_spec_until_the_last_one_is_deleted():
    spec = replace(SPEC, env=modules("A"))
    records = [AllocationRecord(Allocation(AllocationId(1001, index, 1), "n1", "ana", spec)) for index in range(20)]
    fx = Effects(0.0)

    def stored():
        rows = {}
        for change in fx.outcome().changes:
            if isinstance(change, Put):
                rows.setdefault(change.table, {})[change.key] = change.value
        return rows

    table = AllocationRows()
    for record in records * 2:
        table.put(fx, record)
    assert len(msgspec.msgpack.encode(stored())) < 45_000
    restarted = AllocationRows()
    assert restarted.restore(fx, stored()) == records
    for record in records:
        assert len(stored()[ALLOCATION_SPECS]) == 1
        restarted.delete(fx, record.allocation.id)
    assert stored() == {}


def test_command_can_reach_the_limit_exactly():
    argv = ("x" * (COMMAND_BYTES_MAX // 16 - STRING_OVERHEAD_BYTES),) * 16
    validate(replace(SPEC, argv=argv))
    with pytest.raises(InvalidSpec, match="the largest part, the command"):
        validate(replace(SPEC, argv=(*argv[1:], argv[0] + "x")))


@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("env", modules("A", 7000), "the environment"),
        ("env", (("LONG", "é" * (STRING_BYTES_MAX // 2)),), "LONG"),
        ("constraints", (Constraint("node", Operator.IN, ("x" * 70_000,)),), "constraints"),
    ],
)
def test_refusal_names_the_largest_part(field, value, text):
    with pytest.raises(InvalidSpec, match=text) as refusal:
        validate(replace(SPEC, **{field: value}))
    assert refusal.value.field == field
    assert len(str(refusal.value)) < 300
