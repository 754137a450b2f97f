"""`volume restore --lost-host` restores what it can, and fails if a volume remains."""

from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.simulation.support.backups import repositories_of


def add_volume(shell, name, *, has_backup=True):
    shell.ok("volume", "create", name, "--node", "n2")
    shell.submit("--image", IMAGE, "--volume", f"{name}:/d", "--", "true")
    shell.advance(5)
    if has_backup:
        shell.ok("service", "deploy", name, "--image", IMAGE, "--volume", f"{name}:/d", "--", "sleep", "9999")
        shell.ok("volume", "backup", "create", name)


def restore_lost_host(shell):
    shell.cluster.hosts["n2"].destroy()
    shell.advance(30)
    return shell("volume", "restore", "--lost-host", "n2")


def nodes_of_volumes(shell):
    return {volume["name"]: volume["node"] for volume in shell.ok("volume", "ls", "--json").json}


@with_shell
def test_volume_without_a_backup_fails_the_command_after_the_services_have_started(shell):
    shell.start_cluster([HostSpec()] * 2)
    add_volume(shell, "data")
    add_volume(shell, "new", has_backup=False)
    result = restore_lost_host(shell)
    assert result.code == 1
    assert "have no backups" in result.err
    assert "These volumes of n2 are not restored: admin/new." in result.err
    assert "1 of 1 instances ready" in result.out
    assert nodes_of_volumes(shell)["data"] == "n1"


@with_shell
def test_build_cache_does_not_fail_the_command(shell):
    shell.start_cluster([HostSpec()] * 2)
    add_volume(shell, "data")
    add_volume(shell, "build-cache", has_backup=False)
    assert restore_lost_host(shell).code == 0


@with_shell
def test_damaged_backup_does_not_prevent_the_restore_of_later_volumes(shell):
    shell.start_cluster([HostSpec()] * 2)
    add_volume(shell, "damaged")
    (repository,) = repositories_of(shell.cluster, "n1")
    add_volume(shell, "intact")
    shell.advance(30)
    for pack in repository.glob("data/*/*"):
        pack.write_bytes(b"damage")
    result = restore_lost_host(shell)
    assert result.code == 1
    assert "the repository is damaged" in result.err
    assert "These volumes of n2 are not restored: admin/damaged." in result.err
    nodes = nodes_of_volumes(shell)
    assert (nodes["damaged"], nodes["intact"]) == ("n2", "n1")
