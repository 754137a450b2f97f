"""The import compares each key with its own default in Slurm."""

import pytest

from fofoca_cli.slurm import settings_writer
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.site_import.slurm_conf import read_slurm_conf
from fofoca_cli.slurm_import import import_warnings, site_settings
from fofoca_cli.support.exit_codes import CommandError

NODES = "NodeName=n1 CPUs=4 RealMemory=8192\n"
PREEMPTS = "PreemptType=preempt/partition_prio\nPreemptMode="


@pytest.fixture
def import_site(tmp_path):
    def run(rules="", partition="", qos="Name|GraceTime\nnormal|00:00:00\n"):
        conf = tmp_path / "slurm.conf"
        conf.write_text(f"{NODES}{rules}\nPartitionName=p Nodes=ALL {partition}\nPartitionName=other Nodes=ALL\n")
        (tmp_path / "qos").write_text(qos)
        settings, notes = site_settings(str(conf), None, str(tmp_path / "qos"), AccountTree([]))
        return dict(settings_writer.changes(settings, {})), "\n".join(notes).lower()

    return run


@pytest.mark.parametrize(
    "rule", ["OverTimeLimit=UNLIMITED", "MaxArraySize=0", "SuspendTime=0", "KillWait=UNLIMITED", "NewKey=NONE"]
)
def test_value_that_is_not_the_keys_default_is_reported(import_site, rule):
    assert rule.lower() in import_site(rule)[1]


@pytest.mark.parametrize("rule", ["OverTimeLimit=UNLIMITED", "MaxCPUsPerNode=0"])
def test_partition_value_that_is_not_the_default_is_reported(import_site, rule):
    assert rule.lower() in import_site(partition=rule)[1]


@pytest.mark.parametrize(("value", "expected"), [("pmix_v4", "pmix"), ("mpi/pmi2", "pmi2"), ("cray_shasta", None)])
def test_default_mpi_type_becomes_the_partitions_or_is_reported(import_site, value, expected):
    settings, reported = import_site(f"MpiDefault={value}")
    assert settings["partition", "p"].get("mpi") == expected
    assert ("mpidefault" in reported) == (expected is None)


def test_explicit_defaults_change_nothing(import_site):
    rules = "OverTimeLimit=0 SuspendTime=INFINITE MpiDefault=none TaskPlugin=task/none UsePAM=0 KillWait=30"
    partition = "DefaultTime=NONE MaxTime=UNLIMITED MaxCPUsPerNode=UNLIMITED AllocNodes=ALL ReqResv=NO QoS=N/A"
    assert import_site(rules, partition) == import_site()


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("=NONE", "NONE"),
        ("=ALL", ""),
        ("=stack,NOFILE", "NOFILE,STACK"),
        ("Except=MEMLOCK,AS", "CORE,CPU,DATA,FSIZE,NOFILE,NPROC,RSS,STACK"),
        ("Except=ALL", "NONE"),
    ],
)
def test_propagated_limits_become_the_partitions_default(import_site, rule, expected):
    assert import_site(f"PropagateResourceLimits{rule}")[0]["partition", "p"]["propagate"] == expected


def test_unknown_resource_limit_is_refused(import_site):
    with pytest.raises(CommandError, match="PropagateResourceLimits"):
        import_site("PropagateResourceLimits=STAK")


def test_memory_counts_without_a_select_type():
    assert read_slurm_conf(NODES).counts_memory
    assert not read_slurm_conf("NodeName=n1").counts_memory
    assert not read_slurm_conf(f"{NODES}SelectType=select/linear").counts_memory


def test_each_partition_and_qos_has_its_own_grace_time(import_site):
    settings, _ = import_site(f"{PREEMPTS}REQUEUE", "GraceTime=90", "Name|GraceTime\nlow|00:02:00\n")
    keys = [("partition", "p"), ("partition", "other"), ("qos", "low")]
    assert [settings[key].get("preempt_notice_s") for key in keys] == [90, None, 120]


def test_suspension_includes_jobs_with_time_limits(import_site):
    settings, _ = import_site(f"{PREEMPTS}SUSPEND,GANG")
    assert settings["preemption", "default"]["freeze_timed"]


@pytest.mark.parametrize("partition", ["", "PriorityTier=10"])
def test_preemption_by_qos_is_imported_with_and_without_partition_tiers(import_site, partition):
    settings, notes = import_site("PreemptType=preempt/qos PreemptMode=REQUEUE", partition)
    assert settings["preemption", "default"]["by_qos"]
    assert ("with a higher prioritytier" in notes) == bool(partition)


@pytest.mark.parametrize(("mode", "seconds", "warns"), [("REQUEUE", 9, True), ("REQUEUE", 0, False), ("OFF", 9, False)])
def test_grace_time_warns_about_scripts_that_ignore_a_terminated_step(import_site, mode, seconds, warns):
    settings, _ = import_site(PREEMPTS + mode, f"GraceTime={seconds}")
    assert ("GraceTime in partition/p " in "".join(import_warnings(settings))) == warns
