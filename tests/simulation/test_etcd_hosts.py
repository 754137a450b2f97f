"""Operators can keep the managed etcd off some hosts."""

from dataclasses import replace

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import with_shell

EXCLUDED = HostSpec(config={"ledger": {"member_eligible": False}})


@with_shell
def test_member_leaves_an_excluded_host_only_when_another_can_replace_it(shell):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    host = shell.cluster.hosts["n3"]
    host.config = replace(host.config, ledger=replace(host.config.ledger, member_eligible=False))
    host.crash()
    shell.start_hosts("n3")
    shell.advance(30)
    report = " ".join(shell.output("fofoca cluster show").split())
    assert "n3 cannot store job records: it is excluded from etcd by ledger.member_eligible" in report
    assert "needs 3 eligible hosts" in report
    assert shell.api().get_cluster().json()["hosts_that_may_be_lost"] == 1

    shell.cluster.add_host(HostSpec())
    shell.advance(50)
    assert [member["node"] for member in shell.api().get_cluster().json()["members"]] == ["n1", "n2", "n4"]
    assert host.etcd_server is None
    assert "excluded" not in shell.output("fofoca cluster show")


@with_shell
def test_high_availability_is_refused_with_too_few_eligible_hosts(shell):
    shell.start_cluster([HostSpec(), HostSpec(), EXCLUDED])
    result = shell("cluster", "enable-ha")
    assert "only 2 can be used (n3 is excluded from etcd by ledger.member_eligible" in result.err
