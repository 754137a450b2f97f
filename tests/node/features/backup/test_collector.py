"""Tests for collecting the ledgers of a cluster backup."""

import pytest
import trio
import trio.testing

from node.base.errors import Conflict
from node.config.agent import AgentConfig
from node.features.backup.collector import PROBE_TIMEOUT_S, BackupCollector
from node.ledger.factory import ConfiguredLocator
from tests.node.shell import Wire
from tests.node.store.nodes import lone_store


async def test_backup_gives_up_soon_on_a_host_that_does_not_respond(autojump_clock: trio.testing.MockClock) -> None:
    wire = Wire(delay_s=1_000.0)
    config = AgentConfig().with_node_name("n1")
    collector = BackupCollector(
        config, [], lone_store(), ConfiguredLocator(config.ledger), wire.join("n1"), lambda: None
    )
    wire.join("n2")

    with pytest.raises(Conflict, match="Cannot back up the jobs of n2"):
        await collector.collect(["n2"], partial=False, ha_disabled=False)
    assert trio.current_time() == PROBE_TIMEOUT_S
