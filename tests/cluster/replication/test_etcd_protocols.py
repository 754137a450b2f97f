"""Tests for creating the etcd cluster, supervising a member, reconciling the members, and retiring a host."""

import pytest
from msgspec.structs import replace

from cluster.replication import founding, supervisor
from cluster.replication.consistency import DataHash, Verdict, compare_hashes
from cluster.replication.founding import Founding, Phase, Refusal, Retirement, choose_survivor, retirement_step
from cluster.replication.model import (
    EtcdMembership,
    Fault,
    HaNodeStatus,
    HostView,
    LedgerLocation,
    ListedMember,
    MemberProbe,
    newest_location,
    version_conflict,
)
from cluster.replication.planner import Add, Remove
from cluster.replication.reconciler import ClusterView, Reconciler, UpdateAddress
from cluster.replication.supervisor import Action, LocalView, State, Supervisor

NAMES = ("n1", "n2", "n3")
LOCATION = LedgerLocation().successor("e1", {name: f"client-{name}" for name in NAMES})
MEMBERS = [ListedMember(f"id-{name}", f"peer-{name}", name, f"client-{name}") for name in NAMES]
PROBES = {member.id: MemberProbe(member.id, "id-n1", version=(3, 5, 16)) for member in MEMBERS}
MEMBERSHIP = EtcdMembership("e1", 1, {}, started_as="id-n2")


def host(name: str, **fields: object) -> HostView:
    status = HaNodeStatus(LOCATION, "", port=1, etcd_version=(3, 5, 16))
    if name in NAMES:
        status = replace(status, member_of="e1", member_id=f"id-{name}", serves=True)
    return HostView(name, replace(status, **fields), client_url=f"client-{name}", peer_url=f"peer-{name}")


def hosts(*others: HostView) -> dict[str, HostView]:
    return {node.name: node for node in (*map(host, NAMES), *others)}


def view(*others: HostView, **fields: object) -> ClusterView:
    return replace(ClusterView(LOCATION, hosts(*others), MEMBERS, PROBES, PROBES["id-n1"]), **fields)


def test_creation_reports_a_broken_founder_at_once_and_a_silent_one_after_the_timeout() -> None:
    for now_s, known, text in (
        (1.0, hosts(host("n2", fault=Fault.CANNOT_LISTEN)), "n2 cannot listen on its etcd ports"),
        (founding.START_TIMEOUT_S + 1, hosts(), "no response within 60 s"),
    ):
        creation = Founding(LedgerLocation(), hosts(), (), "e2", 0.0)
        creation.on_started(0.0)
        creation.on_probes(now_s, {}, known)
        assert (creation.phase, text in creation.error) == (Phase.ABORTED, True)


def test_peer_url_follows_a_host_that_was_moved_and_renamed() -> None:
    known = hosts(host("new", member_of="e1", member_id="id-n3"))
    del known["n3"]
    change = Reconciler(60.0).step(0.0, view(hosts=known))
    assert isinstance(change, UpdateAddress)
    assert (change.member.id, change.peer_url) == ("id-n3", "peer-new")


def test_host_with_an_incompatible_etcd_is_not_chosen() -> None:
    spares = host("n4", etcd_version=(3, 4, 23)), host("n5", etcd_version=(3, 7, 0)), host("n6", etcd_version=(3, 6, 0))
    assert Reconciler(60.0).step(0.0, view(*spares, retiring=["id-n3"])) == Add("n6")


def test_member_that_responds_without_a_leader_is_replaced() -> None:
    reconciler = Reconciler(60.0)
    cut_off = view(host("n4"), probes=PROBES | {"id-n3": replace(PROBES["id-n3"], leader="")})
    assert reconciler.step(0.0, cut_off) is None
    assert reconciler.step(61.0, cut_off) == Add("n4")


@pytest.mark.parametrize("status", [None, HaNodeStatus(LOCATION, ineligible_reason="has a failover agent")])
def test_responding_member_is_kept_without_its_agents_status(status: HaNodeStatus | None) -> None:
    unreported = (HostView(name, status, alive=status is None) for name in ("n2", "n3"))
    assert Reconciler(60.0).step(0.0, view(*unreported, host("n4", rack="b"))) is None


def test_five_members_do_not_shrink_while_a_spare_host_restarts() -> None:
    names = [f"n{number}" for number in range(1, 6)]
    members = [ListedMember(f"id-{name}", f"peer-{name}", name, f"client-{name}") for name in names]
    probes = {member.id: MemberProbe(member.id, "id-n1") for member in members}
    restarting = view(host("n4"), host("n5"), host("n6"), HostView("n7", None), members=members, probes=probes)
    reconciler = Reconciler(60.0)
    assert reconciler.step(0.0, restarting) is None
    assert isinstance(reconciler.step(61.0, restarting), Remove)


def test_another_host_is_tried_after_a_learner_has_failed() -> None:
    reconciler = Reconciler(3_600.0)
    learner = ListedMember("id-n4", "peer-n4", is_learner=True)
    short = view(host("n4"), host("n5"), retiring=["id-n3"])
    assert reconciler.step(0.0, replace(short, members=[*MEMBERS, learner])) is None
    assert isinstance(reconciler.step(200.0, replace(short, members=[*MEMBERS, learner])), Remove)
    assert reconciler.step(300.0, short) == Add("n5")
    requested = replace(short, location=replace(LOCATION, asked=("n1", "n2", "n4")))
    assert reconciler.step(301.0, requested) == Add("n4"), "an operator's choice is tried at once"


def test_broken_member_keeps_its_data_until_etcd_has_removed_it() -> None:
    member = Supervisor("n2")
    failing = LocalView(location=LOCATION, membership=MEMBERSHIP, exit=Fault.DAMAGED)
    for now_s in range(0, 1_000, 5):
        assert member.step(now_s, failing) == [Action.START]
    assert (member.state, member.status(HaNodeStatus(), MEMBERSHIP).member_of) == (State.BROKEN, "")
    assert member.step(1_000, replace(failing, members=MEMBERS)) == [Action.START]
    assert member.step(1_005, replace(failing, members=MEMBERS[::2])) == [Action.DISCARD]


def test_member_never_starts_without_its_data() -> None:
    member = Supervisor("n2")
    assert member.step(0.0, LocalView(location=LOCATION, membership=MEMBERSHIP, has_data=False)) == []
    assert member.fault is Fault.DAMAGED


def test_member_takes_the_leadership_from_a_host_without_an_agent() -> None:
    member = Supervisor("n2")
    known = hosts(replace(host("n1"), alive=False))
    serving = LocalView(location=LOCATION, membership=MEMBERSHIP, probe=PROBES["id-n2"], hosts=known)
    assert member.step(0.0, serving) == []
    assert member.step(supervisor.UNMANAGED_S + 1, serving) == [Action.TAKE_LEADERSHIP]


def test_retirement_waits_for_a_successor_and_refuses_to_cost_the_quorum_or_the_last_copy() -> None:
    late_s = founding.HANDOVER_S
    assert retirement_step("id-n1", MEMBERS, PROBES, ["n2"], 0.0) is Retirement.WAIT
    assert retirement_step("id-n1", MEMBERS, PROBES, ["n2"], late_s) is Retirement.REMOVE_SELF
    assert retirement_step("id-n1", MEMBERS[:1], PROBES, [], 0.0) is Retirement.DONE
    with pytest.raises(Refusal, match="do not respond: n3"):
        retirement_step("id-n1", MEMBERS, {key: PROBES[key] for key in ("id-n1", "id-n2")}, ["n2"], late_s)
    with pytest.raises(Refusal, match="only copy of the job records of n4"):
        retirement_step("id-n1", MEMBERS[:1], PROBES, ["n4"], late_s)


def test_recovery_uses_a_member_that_restarted_without_a_quorum_only_if_it_is_the_sole_survivor() -> None:
    known = {"n2": host("n2", serves=False), "n3": host("n3", member_of="", fault=Fault.DAMAGED)}
    assert choose_survivor(LOCATION, {}, known) == "n2"
    with pytest.raises(Refusal, match="which of n1, n2 has the newest data"):
        choose_survivor(LOCATION, {"n1": PROBES["id-n1"]}, known)


@pytest.mark.parametrize(
    ("hashes", "expected"),
    [
        ([DataHash(1, 0), DataHash(1, 0), DataHash(1, 0)], (Verdict.CONSISTENT, "")),
        ([DataHash(2, 0), DataHash(1, 0), DataHash(1, 0)], (Verdict.MINORITY_DIFFERS, "n1")),
        ([DataHash(2, 9), DataHash(1, 0), DataHash(1, 0)], (Verdict.UNKNOWN, "")),
        ([DataHash(2, 0, (3, 5)), DataHash(1, 0), DataHash(1, 0)], (Verdict.UNKNOWN, "")),
        ([DataHash(1, 0), DataHash(1, 0)], (Verdict.UNKNOWN, "")),
        ([DataHash(2, 0), DataHash(1, 0)], (Verdict.NO_MAJORITY, "")),
    ],
)
def test_member_is_blamed_for_different_data_only_if_a_quorum_agrees(
    hashes: list[DataHash], expected: tuple[Verdict, str]
) -> None:
    assert compare_hashes(dict(zip(NAMES, hashes, strict=False)), len(NAMES)) == expected


@pytest.mark.parametrize("newest", NAMES)
def test_recovery_keeps_the_member_with_the_newest_data(newest: str) -> None:
    seven_members = LOCATION.successor("e1", {f"n{number}": f"client-n{number}" for number in range(1, 8)})
    probes = {name: MemberProbe(f"id-{name}", "", index=100) for name in NAMES}
    probes[newest] = replace(probes[newest], index=101)
    assert choose_survivor(seven_members, probes, hosts()) == newest


def test_newest_published_location_is_adopted() -> None:
    recovered = LOCATION.successor("e2", {"n2": "client-n2"})
    statuses = [host("n1").status, host("n2", place=recovered).status, None, host("n3").status]
    assert newest_location(statuses) == recovered


def test_lowest_member_version_determines_which_etcd_can_join() -> None:
    member_versions = [(3, 5, 16), (3, 4, 23), (3, 5, 16)]
    assert version_conflict((3, 4, 23), member_versions) == ""
    assert "members that run 3.4" in version_conflict((3, 6, 0), member_versions)
