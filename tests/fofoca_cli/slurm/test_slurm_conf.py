"""Nodes and partitions are imported from slurm.conf as its man page specifies, and unsupported settings are
reported.
"""

import csv

import pytest

from fofoca_cli.slurm.site_import.association_import import add_associations, add_qos
from fofoca_cli.slurm.site_import.node_import import missing_nodes
from fofoca_cli.slurm.site_import.slurm_conf import SlurmNodes, SlurmSite, read_slurm_conf
from node.base.errors import InvalidValue

CONF = """\
# a site
ClusterName=hopper
PriorityType=priority/multifactor
PriorityWeightAge=1000
PriorityWeightFairshare=2000   # twice
PriorityDecayHalfLife=14-0
Licenses=matlab:5,ansys
PreemptType=preempt/partition_prio
NodeSet=fast Nodes=gpu[1-2]
NodeName=DEFAULT RealMemory=128000 State=UNKNOWN
nodename=n[01-03] Sockets=2 CoresPerSocket=8 ThreadsPerCore=2
NodeName=gpu[1-2] CPUs=8 Gres=gpu:a100:2,gpu:t4:1,shard:8 \\
   Feature=a100,fast Weight=10
PartitionName=DEFAULT MaxTime=2-00:00:00 State=UP
PartitionName=batch Nodes=ALL Default=YES DefaultTime=60
PartitionName=gpu Nodes=fast AllowAccounts=physics,chemistry PriorityTier=3 MaxTime=INFINITE
PartitionName=old Nodes=n01 State=DRAIN
"""


def test_nodes_and_partitions_are_imported() -> None:
    site = read_slurm_conf(CONF)
    assert site.name == "hopper"
    assert site.nodes == [
        SlurmNodes(("n01", "n02", "n03"), 32, 128_000, 0, ()),
        SlurmNodes(("gpu1", "gpu2"), 8, 128_000, 3, ("a100", "fast"), gpu_types=(("a100", 2), ("t4", 1)), shards=8),
    ]
    settings = {(setting["kind"], setting["name"]): setting for setting in site.settings}
    batch, gpu, old = (settings["partition", name] for name in ("batch", "gpu", "old"))
    assert (batch["default"], batch["time_limit_max_s"], batch["time_limit_default_s"]) == (True, 172_800, 3600)
    assert "constraints" not in batch
    assert (gpu["constraints"], gpu["accounts"]) == (["node in (gpu1, gpu2)"], ["physics", "chemistry"])
    assert (gpu["tier"], gpu["default"], gpu.get("time_limit_max_s")) == (2, False, None)
    assert (old["open"], batch["open"]) == (False, True)
    assert [name for kind, name in settings if kind == "account"] == ["physics", "chemistry"]
    assert [settings["licence", name]["count"] for name in ("matlab", "ansys")] == [5, 1]


def test_fair_share_is_worth_same_wait_time_as_in_slurm() -> None:
    """The fair-share weight is twice the age weight, and age reaches its maximum after 7 days."""
    ranking = next(setting for setting in read_slurm_conf(CONF).settings if setting["kind"] == "ranking")
    assert ranking == {"kind": "ranking", "name": "default", "share_s": 14 * 86_400, "half_life_s": 14 * 86_400}
    plain = read_slurm_conf("NodeName=n1\nPriorityType=priority/basic\n").settings
    assert plain == [{"kind": "ranking", "name": "default", "share_s": 0}]


def test_tier_below_the_default_is_reported() -> None:
    site = read_slurm_conf("NodeName=n1 CPUs=4\nPartitionName=spare Nodes=n1 PriorityTier=0\n")
    assert any(note.startswith("partition spare: PriorityTier=0") for note in site.not_taken_live)


def test_unsupported_scheduling_settings_are_reported() -> None:
    assert read_slurm_conf(CONF).not_taken == [
        "node gpu[1-2]: weight=10 (node ordering)",
        "preempttype=preempt/partition_prio, preemptmode=OFF (preemption)",
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("PartitionName=a Nodes=ALL", "NodeName="),
        ("NodeName=n1 CPUs=many", "cpus: 'many'"),
        ("NodeName=n1\nPartitionName=a MaxTime=soon", "maxtime: 'soon'"),
    ],
)
def test_invalid_value_is_reported(text: str, message: str) -> None:
    with pytest.raises(InvalidValue) as error:
        read_slurm_conf(text)
    assert message in str(error.value).replace('"', "'")


def test_included_files_are_read_and_identical_nodes_are_grouped() -> None:
    files = {
        "nodes.conf": "NodeName=a CPUs=4 Features=ib\nInclude more.conf",
        "more.conf": "NodeName=b CPUs=4 Features=ib",
    }
    text = "include nodes.conf\nInclude lost.conf\nNodeName=c\nNodeSet=near Feature=ib\nPartitionName=p Nodes=near"
    site = read_slurm_conf(text, files.get)
    assert [node.names for node in site.nodes] == [("a", "b"), ("c",)]
    assert site.settings[0]["constraints"] == ["node in (a, b)"]
    assert site.not_taken == ["include=lost.conf (unreadable file)"]
    with pytest.raises(InvalidValue, match="include each other"):
        read_slurm_conf("Include itself", lambda _path: "Include itself")


def test_associations_import_shares_and_limits_and_report_the_rest() -> None:
    lines = [
        "Cluster|Account|User|Partition|Share|GrpTRES|MaxJobs|ParentName|GrpWall",
        "hopper|root|||1||",
        "hopper|physics|||3|cpu=48,mem=1T,gres/gpu=4,node=2||science|10:00",
        "hopper|physics|ana||parent||20||",
        "hopper|physics|ana|gpu|5||20||",
        "other|biology|||1||",
    ]
    site = SlurmSite("hopper")
    add_associations(site, csv.DictReader(lines, delimiter="|"))
    limits = {"resources_max": {"cpu": 48, "memory": 1 << 40, "gpu": 4, "nodes": 2}}
    assert site.settings == [
        {"kind": "account", "name": "physics", "shares": 3, "parent": "science", **limits},
        {"kind": "association", "name": "physics:ana", "user_running_jobs_max": 20, "shares_parent": True},
        {"kind": "user", "name": "ana", "account": "physics"},
    ]
    assert [note.split()[2] for note in site.not_taken] == ["GrpWall", "the", "limits"]
    assert "ClusterName" in site.not_taken[1]
    with pytest.raises(InvalidValue, match="Share"):
        add_associations(site, [{"Account": "physics", "User": "", "Share": "3e0"}])


def test_qos_and_billing_weights_are_imported() -> None:
    weights = "PriorityWeightAge=168\nPriorityWeightQOS=10\nNodeName=n1\n"
    site = read_slurm_conf(weights + "PartitionName=p TRESBillingWeights=CPU=1,Mem=0.25G,GRES/gpu=8,Node=1")
    assert site.settings[0]["billing"] == {"cpu": 1, "memory": 0.25, "gpu": 8}
    lines = [
        "Name|Priority|Flags|UsageFactor|MaxWall|MaxTRESPU",
        "short|50|DenyOnLimit,NoReserve|1.000000|00:10:00|cpu=4",
    ]
    add_qos(site, csv.DictReader(lines, delimiter="|"))
    limits = {"deny_on_limit": True, "job_time_max_s": 600, "user_resources_max": {"cpu": 4}}
    assert site.settings[-1] == {"kind": "qos", "name": "short", "priority": 10, **limits}
    assert site.not_taken == ["billing weight Node=1", "1 QOS: NoReserve of Flags"]


def test_half_life_of_zero_turns_decay_off() -> None:
    (ranking,) = read_slurm_conf("NodeName=n1\nPriorityDecayHalfLife=0").settings
    assert ranking["half_life_s"] > 30 * 365 * 86_400


def test_template_is_refused_as_such() -> None:
    with pytest.raises(InvalidValue, match="is a template"):
        read_slurm_conf("NodeName=n1\nPartitionName=p AllowGroups={{ groups }}")


@pytest.mark.parametrize("word", ["YES", "true", "1"])
def test_every_spelling_of_a_boolean_is_read(word: str) -> None:
    assert read_slurm_conf(f"NodeName=n1\nPartitionName=p Default={word}").settings[0]["default"]


def test_import_reports_gpu_types_that_nodes_do_not_offer() -> None:
    site = read_slurm_conf("NodeName=g[1-3] Gres=gpu:a100:1,gpu:t4:1\nPartitionName=p Nodes=ALL\n")
    offers = {"g1": {"gpu/a100": 1, "gpu/t4": 1}, "g2": {"gpu/t4": 2}, "g3": {}}
    nodes = [{"name": name, "labels": {}, "allocatable": {"extra": {"gpu": 2, **offers[name]}}} for name in offers]
    hazards = [hazard.partition(" (")[0] for hazard in missing_nodes(site, nodes)]
    assert hazards == ["the GPU type a100 of g[2-3]", "the GPU type t4 of g3"]


def test_invalid_licence_count_is_reported() -> None:
    site = read_slurm_conf(CONF.replace("matlab:5", "matlab:five"))
    assert any("matlab:five" in note for note in site.not_taken)
