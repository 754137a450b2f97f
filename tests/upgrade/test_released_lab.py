"""The current commands manage a lab that the previous release started, whose processes have other module names."""

import os
from pathlib import Path

import pytest

from fofoca_cli.lab import cleanup, layout
from tests.end_to_end.command_line import CommandLine, eventually
from tests.upgrade import released

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True)]


def processes_below(directory: Path) -> list[list[bytes]]:
    lines = (cleanup.command_line(int(path.name)) for path in Path("/proc").glob("[0-9]*"))
    return [words for words in lines if any(word.startswith(os.fsencode(f"{directory}/")) for word in words)]


def test_start_renews_power_switch_and_down_ends_every_process(released_code, monkeypatch):
    fofoca = CommandLine(f"old{os.getpid() % 10_000}")
    monkeypatch.setenv("FOFOCA_LAB", fofoca.lab)
    old_fofoca = CommandLine(fofoca.lab, released.environment(released_code))
    try:
        old_fofoca.ok("lab", "up", "--nodes", 2, "--power", timeout_s=150)
        fofoca.ok("lab", "kill", "n2", "--host")
        fofoca.ok("lab", "start", "n2")

        eventually("n2 is back", lambda: fofoca.nodes()["n2"]["state"] == "alive")
        modules = {word for words in processes_below(layout.data_directory()) for word in words if b".lab." in word}
        assert {b"node.lab.host_process", b"fofoca_cli.lab.power_switch"} <= modules
        assert b"node.lab.power_switch" not in modules
        assert "node.lab" not in layout.power_program("off").read_text()
    finally:
        fofoca.ok("lab", "down", timeout_s=120)
    assert processes_below(layout.data_directory()) == []
