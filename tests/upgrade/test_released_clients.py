"""Every command of the previous release that reads or backs up works with a current cluster that uses every feature."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from node.ledger.replacement import read_backup
from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import CommandLine, CommandResult
from tests.upgrade import full_cluster, released, released_commands
from tests.upgrade.checks import NEEDS_LXC
from tests.upgrade.mixed_lab import NODES, MixedLab
from tests.waiting import HANG_S

pytestmark = [pytest.mark.slow, NEEDS_LXC]
REFUSALS = {"cluster": "This version of Fofoca cannot read its row", "node": "Run the Fofoca version that wrote"}


class FullCluster(NamedTuple):
    fofoca: CommandLine
    directory: Path
    ids: dict[str, object]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("full")
    (directory / "passphrase").write_text("correct horse")
    lab = MixedLab(f"full{os.getpid() % 10_000}", released.REPOSITORY, tmp_path_factory.mktemp("links"), NODES[:2])
    try:
        lab.up(present=frozenset(lab.nodes))
        lab.fofoca.environment["FOFOCA_API"] = lab.url("n1")
        yield FullCluster(lab.fofoca, directory, full_cluster.fill(lab.fofoca, lab.client("n1"), directory))
    finally:
        lab.fofoca("lab", "down", timeout_s=120)


def run_released(cluster: FullCluster, code: Path, lines: list[str]) -> Any:
    directory = cluster.directory / code.name[:7]
    directory.mkdir(exist_ok=True)
    output = subprocess.check_output(
        [sys.executable, Path(__file__).with_name("run_commands.py")],
        input=json.dumps(lines).encode(),
        cwd=directory,
        env=cluster.fofoca.full_environment() | released.environment(code),
        timeout=5 * HANG_S,
    )
    return json.loads(output)


def check_reading_commands(cluster: FullCluster, code: Path) -> None:
    names = run_released(cluster, code, [])["names"]
    assert set(names) - released_commands.classified() == set(), "Add these commands to released_commands.py."
    expected = {}
    for name, calls in released_commands.READING.items():
        if name in names:
            for arguments, text in calls.items():
                expected[f"{name} {arguments}".format_map(cluster.ids)] = text.format_map(cluster.ids)
    failures = []
    for line, fields in run_released(cluster, code, list(expected))["results"].items():
        result = CommandResult(*fields)
        if result.code != 0 or expected[line] not in result.out:
            failures.append(f"{line}: exit code {result.code}: {result.err[-400:]} {result.out[:200]}")
    assert not failures, "\n".join(failures)


def check_backups(cluster: FullCluster, code: Path) -> None:
    """Assert that the release's backups restore with every feature, and that the release never restores a part."""
    directory = cluster.directory / code.name[:7]
    assert list(directory.glob("images/*.tar"))
    assert list(directory.glob(f"files/*/{cluster.ids['upload']}"))
    passphrase = ("--passphrase-file", cluster.directory / "passphrase")
    for scope, options in (("cluster", ("--keep-config", *passphrase)), ("node", ())):
        (directory / scope / "n1").mkdir(parents=True)
        host = Agents(directory / scope, 1)["n1"]
        words = (scope, "restore", directory / f"{scope}.backup", "--config", host.config, *options)
        release = CommandLine("", released.environment(code))
        assert REFUSALS[scope] in release(*words).err
        assert not (host.data / "ledger.db").exists()
        CommandLine("").ok(*words)

        unused = full_cluster.unused_features(read_backup(host.data / "ledger.db").rows)
        assert not unused, f"The backup lacks {sorted(unused)}. If they are new, see full_cluster.py."


@pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True, ids=["previous"])
def test_previous_release_reads_and_backs_up_every_feature(cluster, released_code):
    check_reading_commands(cluster, released_code)
    check_backups(cluster, released_code)
