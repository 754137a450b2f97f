"""One node's GPUs: its own decisions, its reports, and upgrades."""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from scheduler.executor.report_size import encode_bounded, split_labels
from scheduler.model.actions import StartContainer
from scheduler.model.cluster_version import PREVIOUS, ActiveVersion
from scheduler.model.events import ResourcesMeasured
from scheduler.model.gossip import REPORT_BYTES_MAX, decode_gossip
from scheduler.model.gpu_packing import as_whole_gpus, gpu_room
from scheduler.model.gpus import ANY_USER, Gpu, GpuNeed, is_internal, with_gpu_need
from scheduler.model.job import JobSpec
from scheduler.model.messages import Admit, Admitted, Refused, Reserved
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.task import AllocationId
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.fit import fits
from scheduler.placement.score import POLICIES
from sim.faults.gpus import counts
from tests.scheduler.executor.harness import CAPACITY, ID, Node, spec

GIB = 1 << 30
TWO = (Gpu("a", "h200", 80 * GIB), Gpu("b", "h200", 80 * GIB))


def measure(node: Node, gpus: Sequence[Gpu], labels: tuple[tuple[str, str], ...] = ()) -> Report:
    size = replace(CAPACITY, extra=counts(gpu for gpu in gpus if not gpu.is_withdrawn))
    withdrawn = counts(gpu for gpu in gpus if gpu.is_withdrawn)
    node.handle(ResourcesMeasured(size, size, Resources(), labels, withdrawn=withdrawn, gpus=tuple(gpus)))
    return report_of(node)


def report_of(node: Node) -> Report:
    return node.machine._parts.executor.reporter.report()


def part(gib: int, group: str) -> JobSpec:
    need = GpuNeed(gib * GIB)
    return replace(spec(1), gpu=need, request=with_gpu_need(spec(1).request, need, group))


def admit(node: Node, job: int, owner: str, job_spec: JobSpec, reserve_s: float = 0.0) -> type:
    request = Admit(job, owner, job_spec, ((0, 1),), node.boot_epoch, reserve_s=reserve_s)
    items = node.sent_items(node.receive("n1", request), "n1")
    (response,) = (item for item in items if isinstance(item, Admitted | Refused | Reserved))
    return type(response)


def started(node: Node) -> list[tuple[str, ...]]:
    return [action.allocation.gpus for action in node.actions if isinstance(action, StartContainer)]


@pytest.mark.parametrize("claimed_group", [ANY_USER, "ana"])
def test_node_does_not_trust_the_sharing_group_of_a_request(claimed_group: str) -> None:
    node = Node()
    measure(node, TWO[:1])
    assert admit(node, 1001, "ana", part(8, claimed_group)) is Admitted
    assert admit(node, 2001, "ben", part(8, claimed_group)) is Refused


def test_task_from_before_an_upgrade_keeps_the_gpu_that_it_has() -> None:
    node = Node()
    node.admit(ID, spec(1, gpus=1))
    node.boot()
    measure(node, (replace(TWO[0], holder=str(ID)), TWO[1]))
    assert admit(node, 2001, "ana", part(8, "ana")) is Admitted
    assert admit(node, 3001, "ana", spec(1, gpus=1)) is Refused
    assert started(node)[-1] == ("b",)


def test_gpu_still_counts_after_the_configuration_has_only_a_number() -> None:
    node = Node()
    measure(node, TWO)
    node.admit(ID, spec(1, gpus=2))
    node.boot()
    assert admit(node, 2001, "ana", spec(1, gpus=1)) is Refused


def test_counted_gpus_give_no_parts() -> None:
    assert admit(Node(), 1001, "ana", part(1, "ana")) is Refused


def test_reserved_gang_member_is_refused_if_its_gpu_was_withdrawn() -> None:
    node = Node()
    measure(node, TWO[:1])
    member = replace(part(8, "ana"), gang=Gang(nodes=2))
    assert admit(node, 1001, "ana", member, reserve_s=5.0) is Reserved
    assert admit(node, 2001, "ana", spec(1, gpus=1)) is Refused
    measure(node, (replace(TWO[0], is_withdrawn=True),))
    assert admit(node, 1001, "ana", member) is Refused
    assert not started(node)


def test_previous_release_gets_no_internal_dimensions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ActiveVersion, "allows", lambda _self, since: since <= PREVIOUS)
    node = Node()
    measure(node, (Gpu("a", "mig", 10 * GIB, is_slice=True), replace(TWO[1], is_withdrawn=True)))
    assert isinstance(node.admit(ID, spec(1, gpus=1)), Admitted)  # That release counts slices as GPUs.
    report = report_of(node)
    amounts = (report.largest, report.committed, *(end.amount for end in report.ends))
    assert not [name for amount in amounts for name, _ in amount.extra if is_internal(name)]
    monkeypatch.undo()
    assert not fits(
        spec(1, gpus=1).request,
        measure(node, (Gpu("a", "mig", 10 * GIB, is_slice=True), Gpu("c", "mig", is_slice=True))).free,
    )


def shared_report(gpus: int, owner: str, label_bytes: int) -> Report:
    node = Node()
    labels = tuple((f"label{number}", "x" * 40) for number in range(label_bytes // 50))
    measure(node, [Gpu(str(number), "h200", 140 * GIB) for number in range(gpus)], labels)
    for number in range(gpus):
        assert admit(node, 1001 + 1000 * number, owner, part(100, owner)) is Admitted
    report = report_of(node)
    return replace(report, labels=split_labels(report).inline)


def gossiped(report: Report) -> Report:
    value = encode_bounded(report)
    assert len(value) <= REPORT_BYTES_MAX
    return decode_gossip(value, Report)


def test_gossip_has_space_for_eight_shared_gpus() -> None:
    assert len(gpu_room(gossiped(shared_report(8, "ana.smith", 600)).free.extra).shared) == 8


@pytest.mark.parametrize("label_bytes", [0, 1000])
def test_too_many_shared_gpus_are_gossiped_as_whole_ones(label_bytes: int) -> None:
    report = gossiped(shared_report(16, "a" * 60, label_bytes))
    assert (report.committed.get("gpu"), report.free.get("gpu")) == (16, 0)


@pytest.mark.parametrize("is_gossip_first", [False, True])
def test_shrunk_gossip_does_not_hide_the_parts_of_a_direct_report(is_gossip_first: bool) -> None:
    direct = replace(shared_report(1, "ana", 0), ends=())
    shrunk = replace(direct, committed=as_whole_gpus(direct.committed))
    view = ClusterView("n1", 1, POLICIES["best-fit"], 0)
    if is_gossip_first:
        view.update_gossiped_report(shrunk, is_planning=False)
    view.update_report(direct)
    view.update_gossiped_report(replace(shrunk, sequence=direct.sequence + 1), is_planning=False)
    assert fits(part(40, "ana").request, view.get("n9").free)


def test_planned_move_of_a_task_frees_its_gpu() -> None:
    node = Node()
    measure(node, TWO[:1])
    whole = spec(1, gpus=1)
    node.admit(AllocationId(1001, 0, 1), whole)
    free = report_of(node).free
    assert not fits(part(8, "ana").request, free)
    assert fits(whole.request, free + whole.request)
    assert not fits(whole.request * 2, free + whole.request)
