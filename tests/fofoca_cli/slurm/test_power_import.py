"""The import of Slurm's power saving keeps every host that must not sleep."""

import pytest

from fofoca_cli.slurm.site_import.power_import import add_power_rules
from fofoca_cli.slurm.site_import.slurm_conf import read_slurm_conf
from node.base.errors import InvalidValue

PROGRAMS = "SuspendProgram=/off\nResumeProgram=/on\nNodeName=c[1-4] CPUs=2\nNodeName=login1 CPUs=2 Feature=front\n"


def imported(text):
    settings = {}
    notes = list(add_power_rules(read_slurm_conf(PROGRAMS + text), settings))
    return settings["power", "default"], "\n".join(notes)


@pytest.mark.parametrize(
    ("text", "excluded"),
    [
        ("SuspendTime=600 SuspendExcNodes=c[1,3-4]:2,login1", ["c1", "c3", "login1"]),
        ("SuspendTime=600 SuspendExcNodes=fronts\nNodeSet=fronts Feature=front", ["login1"]),
        ("SuspendTime=600 SuspendExcNodes=ALL", ["c1", "c2", "c3", "c4", "login1"]),
        ("SuspendTime=600\nNodeName=s1 SuspendTime=INFINITE State=DOWN", ["s1"]),
        ("SuspendTime=600\nNodeName=DEFAULT SuspendTime=-1\nNodeName=s[1-2]", ["s1", "s2"]),
        ("PartitionName=cloud Nodes=c[2-4] SuspendTime=600", ["c1", "login1"]),
        ("SuspendTime=INFINITE\nPartitionName=cloud Nodes=ALL SuspendTime=600", None),
        ("SuspendTime=600\nPartitionName=cloud Nodes=c[2-4] SuspendTime=600", None),
    ],
)
def test_hosts_that_slurm_never_suspends_are_excluded(text, excluded):
    power, _ = imported(text)
    assert (power["idle_s"], power.get("excluded_nodes")) == (600, excluded)


def test_longest_time_of_any_partition_applies_and_is_reported():
    power, notes = imported("SuspendTime=60 ResumeRate=7\nPartitionName=p Nodes=c1 SuspendTime=900 ResumeTimeout=45")
    assert power == {"idle_s": 900, "stop_timeout_s": 30, "boot_timeout_s": 60, "start_rate": 7}
    assert "a SuspendTime for each partition (all hosts get the longest one, 900 seconds)" in notes
    assert "SuspendTimeout" not in notes


def test_site_that_suspends_no_host_is_advised_to_leave_sleep_off():
    _, notes = imported("SuspendTime=INFINITE")
    assert "leave `enabled` off" in notes


def test_hosts_beyond_the_limit_of_the_setting_are_reported():
    power, notes = imported("SuspendExcNodes=big[1-260]")
    assert len(power["excluded_nodes"]) == 256
    assert "the exclusion of big[257-260] from power saving" in notes


def test_count_of_excluded_nodes_must_be_a_number():
    with pytest.raises(InvalidValue, match="SuspendExcNodes"):
        imported("SuspendExcNodes=c[1-4]:two")
