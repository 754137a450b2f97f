"""The problems that follow from the cluster's facts, and who sees them."""

from pathlib import Path

import pytest

from cluster.certificates import DAY_S, Validity
from cluster.problems.facts import (
    BackupShortfall,
    Facts,
    HaFacts,
    HostFacts,
    HostName,
    LocalFacts,
    LostVolume,
    MemberFacts,
    SnapshotFacts,
    Workload,
)
from cluster.problems.model import Kind, visible_to
from cluster.problems.rules import find_problems

HOSTS = [HostFacts(name="n1"), HostFacts(name="n2")]
PATH = "/srv/private: No such file"
DATA = Workload("ana", "data", PATH)
NOW = 100 * DAY_S
EVERYTHING = Facts(
    unix_s=NOW,
    hosts=[
        HostFacts(name="n1", trouble=PATH, is_unfit=True, volume_errors={"homes": PATH}, homes_difference=PATH),
        HostFacts(
            name="n2", trouble=PATH, is_suspect=True, power_error=PATH, volume_errors={"homes": PATH}, device_fault=PATH
        ),
        HostFacts(name="n3", state="failed"),
        HostFacts(name="n4", state="left"),
    ],
    local={
        "n1": LocalFacts(failing_sites={"ana's": "ana"}, broken_links={"n2": True}, gateway_error=PATH),
        "n2": LocalFacts(unsafe_settings=("gateway.front_ends",), api_certificate=Validity(0, NOW), unusable_objects=1),
    },
    ha=HaFacts(protected=True, members=(MemberFacts("n1", False, False, "is broken", True),), unprotected=("n2",)),
    overlapping_networks=[["n1", "n2"]],
    down_services=[DATA],
    unproven_services=[DATA],
    degraded_services=[DATA],
    failing_schedules=[DATA],
    lost_volumes=[
        LostVolume(Workload("ana", "old"), "n9", has_backup=False),
        LostVolume(Workload("ana", "away"), "n3", True, may_return=True),
    ],
    backups=[BackupShortfall(kind, DATA) for kind in ("impossible", "failing", "late", "damaged")],
    snapshots=SnapshotFacts(failure=PATH),
    ingress_errors={"n1": PATH},
    host_names=[HostName(host="ana.example", owner="ana", problem=PATH, expires_unix_s=NOW, expires_soon=True)],
    receiver_errors={"ana@example.org": PATH},
)


def kinds(**facts) -> list[str]:
    return [problem.kind for problem in find_problems(Facts(**{"hosts": HOSTS, **facts}))]


def test_healthy_cluster_has_no_problem() -> None:
    members = tuple(MemberFacts(name) for name in ("n1", "n2", "n3"))
    asleep = HostFacts(name="n4", state="asleep", trouble="old", volume_errors={"homes": "old"})
    assert kinds(hosts=[*HOSTS, asleep], ha=HaFacts(protected=True, members=members)) == []


def test_every_kind_occurs_once_per_subject_in_order_of_severity_and_is_documented() -> None:
    problems = find_problems(EVERYTHING)
    assert set(Kind) - {problem.kind for problem in problems} == {Kind.HA_DEGRADED, Kind.NO_OTHER_COPY}
    assert list(dict.fromkeys(problem.severity for problem in problems)) == ["critical", "warning", "notice"]
    assert [problem.subject for problem in problems if problem.kind is Kind.HOST_VOLUME_UNAVAILABLE] == ["homes"]
    assert all(". " not in problem.text + problem.instruction for problem in problems), "one sentence each"
    manual = (Path(__file__).parents[3] / "docs/operations/troubleshooting.md").read_text()
    assert [kind for kind in Kind if f"| `{kind}` | {kind.severity} |" not in manual] == []


def test_regular_users_see_no_path_no_other_user_and_no_unsafe_setting() -> None:
    problems = find_problems(EVERYTHING)
    of_eve = repr(visible_to("eve", problems))
    assert "homes is unavailable" in of_eve
    assert not [word for word in ("ana", "/srv", "front_ends") if word in of_eve]
    of_ana = visible_to("ana", problems)
    assert "Run `fofoca site show 'ana'\"'\"'s'`." in [problem.instruction for problem in of_ana]
    assert "/srv" not in repr(of_ana)


@pytest.mark.parametrize(("has_backup", "command"), [(True, "restore --lost-host n3"), (False, "rm --lost data")])
def test_lost_volume_has_one_instruction(has_backup, command) -> None:
    facts = Facts(
        hosts=HOSTS, lost_volumes=[LostVolume(DATA, "n3", has_backup)], backups=[BackupShortfall("late", DATA)]
    )
    (problem,) = find_problems(facts)
    assert f"`fofoca volume {command}" in problem.instruction
    assert problem.instruction.count("fofoca") == 1


def test_single_host_has_only_a_notice() -> None:
    lacking = {"backups": [BackupShortfall("impossible", DATA)], "snapshots": SnapshotFacts(has_other_copy=False)}
    (problem,) = find_problems(Facts(hosts=HOSTS[:1], **lacking))
    assert (problem.kind, problem.severity) == ("no-other-copy", "notice")
    assert kinds(**lacking) == ["backup-impossible", "snapshot-failing"]


@pytest.mark.parametrize(("away", "suggests_recovery"), [(True, True), (False, False)])
def test_recovery_is_mentioned_only_if_members_are_unreachable(away, suggests_recovery) -> None:
    members = tuple(MemberFacts(name, well=False, away=away and name != "n1") for name in ("n1", "n2", "n3"))
    (problem,) = find_problems(Facts(ha=HaFacts(protected=True, members=members)))
    assert ("recover" in problem.instruction) == suggests_recovery


@pytest.mark.parametrize(("days", "expected"), [(30, []), (5, ["certificate-expiring"]), (-1, ["certificate-expired"])])
def test_api_certificate_is_reported_before_it_expires(days, expected) -> None:
    assert kinds(unix_s=NOW, local={"n1": LocalFacts(api_certificate=Validity(0, NOW + days * DAY_S))}) == expected


def test_link_to_a_failed_host_is_not_a_second_problem() -> None:
    hosts = [HOSTS[0], HostFacts(name="n2", state="failed")]
    assert kinds(hosts=hosts, local={"n1": LocalFacts(broken_links={"n2": False})}) == ["host-unreachable"]
