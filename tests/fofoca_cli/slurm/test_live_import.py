"""`fofoca slurm import`, `sacctmgr load` and `sacctmgr dump` convert a site's files without dropping a rule."""

from pathlib import Path

import pytest

from fofoca_cli.slurm import settings_writer
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.site_import.account_dump import format_dump, omitted_from_dump, read_dump
from fofoca_cli.slurm_import import format_differences, site_settings
from node.base.errors import InvalidValue

NOTHING = AccountTree([])
DUMP = """\
# comment
QOS - 'Long':MaxWallDurationPerJob=2-00:00:00:MaxTRESPerAccount=cpu=8,gres/gpu:a100=2:UsageFactor=0.5
Cluster - 'site':Fairshare=1:QOS='normal':GrpTRES=node=4
Parent - 'root'
User - 'root':DefaultAccount='root':AdminLevel='Administrator':Fairshare=1
Account - 'science':Description='a: b':Fairshare=100:QOS='+long':GrpWall=5
Parent - 'science'
Account - 'physics':Fairshare=2147483647:GrpTRESRunMins=cpu=600
Parent - 'physics'
User - 'Ana':Partition='gpu':DefaultAccount='physics':Coordinator='science':Fairshare=parent
User - 'Ana':Partition='cpu':DefaultAccount='physics':Fairshare=parent
"""


def tree_of(settings) -> AccountTree:
    return AccountTree({"kind": kind, "name": name, **fields} for (kind, name), fields in settings.items())


@pytest.mark.parametrize(
    "rule", ["RootOnly=TRUE", "RootOnly=1", "AllowAcounts=chem", "ReqResv=yes", "MaxNodes=0", 'AllowGroups=""']
)
def test_restricted_partition_is_not_open_to_all(rule, tmp_path: Path):
    (path := tmp_path / "slurm.conf").write_text(f"NodeName=n1\nPartitionName=p Nodes=n1 {rule}")
    partition = site_settings(str(path), None, None, NOTHING)[0]["partition", "p"]
    assert partition.get("users") == ["root"] or not partition["open"]


def test_site_without_a_default_partition_gets_one(tmp_path: Path):
    (path := tmp_path / "slurm.conf").write_text("NodeName=n[1-2]\nPartitionName=a Nodes=n1\nPartitionName=b Nodes=n2")
    settings, skipped = site_settings(str(path), None, None, NOTHING)
    assert [settings["partition", name]["default"] for name in "ab"] == [True, False]
    assert any("default partition" in note for note in skipped)


def test_dump_is_converted_and_its_unsupported_words_are_listed():
    settings, skipped = read_dump(DUMP, NOTHING)
    assert skipped == ["GrpWall (line 6)"]
    assert settings["qos", "long"] == {
        "job_time_max_s": 172_800, "account_resources_max": {"cpu": 8, "gpu/a100": 2}, "usage_factor": 0.5,
    }  # fmt: skip
    assert settings["account", "root"]["resources_max"] == {"nodes": 4}
    assert settings["account", "science"] == {
        "description": "a: b", "shares": 100, "qos": ["long", "normal"], "parent": "root", "members_only": True,
        "coordinators": ["Ana"],
    }  # fmt: skip
    assert settings["association", "physics:Ana"] == {"shares_parent": True, "partitions": ["gpu", "cpu"]}
    assert [key for key, _ in settings_writer.changes(settings, {})][:4] == [
        ("qos", "long"), ("account", "root"), ("account", "science"), ("account", "physics"),
    ]  # fmt: skip


def test_written_dump_is_read_back_unchanged():
    settings, _ = read_dump(DUMP, NOTHING)
    again, skipped = read_dump("\n".join(format_dump("site", tree_of(settings))), NOTHING)
    assert (list(settings_writer.changes(again, settings)), again.keys(), skipped) == ([], settings.keys(), [])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("Acount - 'a'", "line 1"),
        ("Parent - 'a'", "earlier line"),
        ("\nAccount - 'a':GrpJobs=many", "line 2: GrpJobs"),
        ("Account - 'a':Fairshare", "WORD=VALUE"),
        ("", "no accounts"),
    ],
)
def test_mistake_in_a_dump_names_its_cause(text: str, cause: str):
    with pytest.raises(InvalidValue, match=cause):
        read_dump(text, NOTHING)


def imported(directory: Path, *lines: str):
    (directory / "slurm.conf").write_text("\n".join(("NodeName=n1 CPUs=4", *lines)))
    return site_settings(str(directory / "slurm.conf"), None, None, NOTHING)


@pytest.mark.parametrize(
    ("rule", "field", "value"),
    [
        ("AllowGroups=Admins", "groups", ["Admins"]),
        ("AllowAccounts=Physics", "accounts", ["physics"]),
        ("DenyAccounts=guests", "denied_accounts", ["guests"]),
        ("AllowQos=long", "allowed_qos", ["long"]),
        ("DenyQos=low", "denied_qos", ["low"]),
        ("RootOnly=YES", "users", ["root"]),
        ("ReqResv=YES", "open", False),
        ("AllocNodes=login1", "open", False),
        ("QOS=undefined", "open", False),
        ("MaxNodes=2", "job_resources_max", {"nodes": 2}),
        ("MaxMemPerCPU=2", "memory_per_cpu_bytes_max", 2 << 20),
    ],
)
def test_restricted_partition_stays_restricted(tmp_path: Path, rule: str, field: str, value: object):
    settings, skipped = imported(tmp_path, f"PartitionName=p Nodes=n1 {rule}")
    assert settings["partition", "p"][field] == value
    assert any(note.startswith("partition p") for note in skipped) == (field == "open")
    assert all(fields["members_only"] for (kind, _), fields in settings.items() if kind == "account")
    assert list(settings_writer.changes(settings, {}))


def test_every_directive_is_imported_or_listed(tmp_path: Path):
    rules = (
        "DefMemPerCPU=7150",
        "KillWait=60",
        "AccountingStorageEnforce=limits",
        "Prolog=/x",
        "Novel=1",
        "SlurmdPort=1",
    )
    settings, skipped = imported(tmp_path, *rules, "PartitionName=p Nodes=n1 OverSubscribe=FORCE")
    assert settings["partition", "p"]["memory_per_cpu_bytes"] == 7150 << 20
    policy = settings["policy", "default"]
    assert (policy["require_association"], policy["stop_grace_max_s"], policy["bursting"]) == (True, 60, False)
    assert [note.split()[0] for note in skipped] == [
        "partition",
        "prolog=/x",
        "novel=1",
        "KillWait=60",
        "the",
        "scheduling",
        "the",
        "the",
        "the",
    ]


def test_repeated_import_keeps_the_rules_that_an_operator_added(tmp_path: Path):
    (path := tmp_path / "slurm.conf").write_text("NodeName=n1\nPartitionName=p Nodes=ALL MaxNodes=2\nPartitionName=old")
    own = {"users": ["ana"], "constraints": ["node in (n9)"], "job_resources_max": {"cpu": 2}}
    settings, skipped = site_settings(str(path), None, None, tree_of({("partition", "p"): own}))
    partition = settings["partition", "p"]
    assert [partition[field] for field in own] == [["ana"], [], {"cpu": 2, "nodes": 2}]
    assert "partition p: the absence of users (an import removes nothing)" in skipped
    assert not settings["partition", "old"]["open"]


@pytest.mark.parametrize(("grace_s", "is_reported"), [(30, True), (300, False)])
def test_repeated_import_reports_a_retained_timeout(tmp_path: Path, grace_s, is_reported):
    (path := tmp_path / "slurm.conf").write_text("NodeName=n1\nPartitionName=p Nodes=ALL")
    tree = tree_of({("policy", "default"): {"batch_lost_grace_s": grace_s}})
    settings, skipped = site_settings(str(path), None, None, tree)
    assert settings["policy", "default"]["batch_lost_grace_s"] == grace_s
    assert any("absence of SlurmdTimeout" in note for note in skipped) == is_reported


def test_dump_names_the_fields_that_it_cannot_hold():
    settings = read_dump(DUMP, NOTHING)[0]
    assert not list(omitted_from_dump(tree_of(settings)))
    physics = settings["account", "physics"]
    physics |= {"budget_decays": False, "resources_max": physics.get("resources_max", {}) | {"tasks": 2}}
    assert list(omitted_from_dump(tree_of(settings))) == ["account/physics: tasks in resources_max, budget_decays"]


def test_node_rules_and_rules_that_apply_differently_are_listed(tmp_path: Path):
    (conf := tmp_path / "slurm.conf").write_text(
        "NodeName=n[1-2] CoreSpecCount=2\nDownNodes=n1\nLicenses=a@server:3\n"
        "PartitionName=p Nodes=ALL QOS=q GraceTime=60\nPartitionName=r Nodes=ALL\n"
    )
    tree = AccountTree([{"kind": "qos", "name": "q", "minutes_max": {"cpu": 1}}])
    listed = "\n".join(site_settings(str(conf), None, None, tree)[1])
    for expected in ("corespeccount=2", "nodes n1", "a@server", "budget of its QOS q"):
        assert expected in listed


def test_import_keeps_down_nodes_in_their_set_and_lists_the_rules_that_remain(tmp_path: Path):
    (conf := tmp_path / "slurm.conf").write_text(
        "NodeName=n[1-2] Feature=a\nNodeSet=s Feature=a\nDownNodes=n2\nPartitionName=p Nodes=s MaxTime=0\n"
    )
    rules = {("preemption", "default"): {"mode": "requeue"}, ("policy", "default"): {"require_association": True}}
    settings, skipped = site_settings(str(conf), None, None, tree_of(rules))
    assert (settings["partition", "p"]["constraints"], settings["partition", "p"]["open"]) == (
        ["node in (n1, n2)"],
        False,
    )
    assert settings["policy", "default"]["require_association"]
    assert "keeps mode=requeue" in "".join(skipped)


def test_load_leaves_an_open_account_open_and_lists_cleared_limits():
    tree = tree_of({("account", "open"): {"shares": 2}})
    settings, skipped = read_dump("Account - 'open':GrpJobs=-1", tree)
    assert not settings["account", "open"].get("members_only")
    assert "-1 of GrpJobs" in skipped[0]
    assert list(omitted_from_dump(tree)) == ["account/open: that it is open to all users"]


def test_repeated_partition_and_the_removal_of_the_last_qos_are_reported(tmp_path: Path):
    lines = 'PartitionName=p Nodes=n1 AllowAccounts=a AllowGroups="x, y"', "PartitionName=p Nodes=n1 MaxTime=10"
    settings, skipped = imported(tmp_path, *lines)
    assert (settings["partition", "p"]["accounts"], settings["partition", "p"]["groups"]) == (["a"], ["x", "y"])
    assert "second definition" in "".join(skipped)
    assert "last QOS" in read_dump("Account - 'a':QOS='-normal'", NOTHING)[1][0]


def test_qos_that_requires_a_reservation_accepts_no_jobs():
    settings, skipped = read_dump("QOS - 'r':Flags='RequiresReservation'", NOTHING)
    assert settings["qos", "r"] == {"submitted_jobs_max": 0}
    assert "QOS r requires" in "".join(skipped)


def test_qos_table_closes_such_a_qos_too(tmp_path: Path):
    (conf := tmp_path / "slurm.conf").write_text("NodeName=n1\n")
    (qos := tmp_path / "qos").write_text("Name|Flags\nr|RequiresReservation\n")
    assert site_settings(str(conf), None, str(qos), NOTHING)[0]["qos", "r"]["submitted_jobs_max"] == 0


@pytest.mark.parametrize("rule", ["AllowAccounts=root", "DenyAccounts=root"])
def test_rule_for_root_covers_all_accounts(rule, tmp_path: Path):
    (path := tmp_path / "slurm.conf").write_text(f"NodeName=n1\nPartitionName=p Nodes=n1 {rule}")
    settings, _ = site_settings(str(path), None, None, tree_of({("account", "lab"): {"shares": 3}}))
    assert settings["account", "lab"] == {"shares": 3, "parent": "root"}


@pytest.mark.parametrize(("line", "grace_s"), [("", 300), ("SlurmdTimeout=120", 120), ("SlurmdTimeout=0", 86_400)])
def test_slurmd_timeout_and_its_default_are_imported(tmp_path: Path, line, grace_s):
    assert imported(tmp_path, line)[0]["policy", "default"]["batch_lost_grace_s"] == grace_s


@pytest.mark.parametrize(
    ("default", "own", "mode", "preemptible", "requeue"),
    [
        ("REQUEUE", "off", "requeue", [False, True], True),
        ("OFF", "REQUEUE", "requeue", [True, False], True),
        ("REQUEUE", "CANCEL", "requeue", [True, True], False),
        ("SUSPEND,GANG", "OFF", "freeze", [False, True], True),
        ("REQUEUE", "SUSPEND", "requeue", [False, True], True),
        ("REQUEUE", "OF", "requeue", [False, True], True),
    ],
)
def test_each_partition_keeps_its_preempt_mode(tmp_path: Path, default, own, mode, preemptible, requeue):
    rules = "PreemptType=preempt/partition_prio", f"PreemptMode={default}"
    partitions = f"PartitionName=a Nodes=n1 PreemptMode={own}", "PartitionName=b Nodes=n1 PriorityTier=2"
    settings, _ = imported(tmp_path, *rules, *partitions)
    assert settings["preemption", "default"].pop("freeze_timed", False) == (mode == "freeze")
    assert settings["preemption", "default"] == {"mode": mode, "run_min_s": 0, "times_max": 1_000_000}
    assert [settings["partition", name].get("preemptible", True) for name in "ab"] == preemptible
    assert settings["partition", "a"].get("requeue", True) == requeue
    assert list(settings_writer.changes(settings, {}))


def test_plan_begins_with_the_differences_that_endanger_jobs(tmp_path: Path):
    node = "NodeName=g1 CPUs=2 RealMemory=8000 Gres=gpu:2"
    settings, skipped = imported(tmp_path, "Novel=1", "OverTimeLimit=5", node, "PartitionName=p Nodes=g1")
    hazards, others = "\n".join(format_differences(skipped)).split("Other differences")
    for expected in ("overtimelimit", "3600 MiB per core", "Gres of g1", "none has joined", "ReturnToService=0"):
        assert expected in hazards
    assert "novel" in others
    assert settings["partition", "p"]["memory_per_cpu_bytes"] == 3600 << 20


def test_default_memory_fits_the_nodes_that_have_joined(tmp_path: Path):
    (path := tmp_path / "slurm.conf").write_text("NodeName=n1 CPUs=2 RealMemory=8000\nPartitionName=p Nodes=n1")
    node = {"name": "n1", "labels": {}, "allocatable": {"cpu_milli": 2000, "memory_bytes": 2 << 30}}
    settings, skipped = site_settings(str(path), None, None, NOTHING, [node])
    assert settings["partition", "p"]["memory_per_cpu_bytes"] == 1 << 30
    assert "joined" not in "".join(skipped)


@pytest.mark.parametrize(("limit", "refuses"), [("1-0", True), ("UNLIMITED", False)])
def test_plan_warns_if_the_default_partition_refuses_services(limit, refuses, tmp_path: Path):
    path = tmp_path / "slurm.conf"
    path.write_text(f"NodeName=n1\nPartitionName=p Nodes=n1 MaxTime={limit}")
    _, skipped = site_settings(str(path), None, None, NOTHING)
    assert any("default_for_services" in note for note in skipped) == refuses


def test_partitions_get_the_shards_of_their_nodes(tmp_path: Path):
    nodes = "NodeName=a Gres=gpu:2,shard:8\nNodeName=b Gres=gpu:t4:1,shard:t4:16\nNodeName=c Gres=gpu:1\n"
    partitions = {"one": "a,c", "mixed": "ALL", "none": "c"}
    path = tmp_path / "slurm.conf"
    path.write_text(nodes + "".join(f"PartitionName={name} Nodes={hosts}\n" for name, hosts in partitions.items()))
    settings, skipped = site_settings(str(path), None, None, NOTHING)
    assert [settings["partition", name].get("shards_per_gpu") for name in partitions] == [4, 16, None]
    assert [note.partition(":")[0] for note in skipped if "shard" in note] == ["partition mixed"]
