"""The commands in these tests have no agent."""

import pytest


@pytest.fixture(autouse=True)
def cluster_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.slurm.cluster_name._ask_agent", lambda: "fofoca")
