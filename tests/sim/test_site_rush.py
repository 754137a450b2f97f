"""Sites survive a morning rush while the cluster has memory for it, and `fofoca sim rush` finds that cluster."""

import json

import pytest
from click.testing import CliRunner

from fofoca_cli.sim.rush import rush as rush_command
from fofoca_cli.support.exit_codes import CommandError
from sim.agents.site_rush import Rush, replay

MIB = 1 << 20
EQUAL = (1024, 1024, 1024)


def sizes(*hosts_mib: int) -> list[int]:
    return [size * MIB for size in hosts_mib]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts_mib", "busy", "peak_mib", "arrival_s", "growth_s", "days"),
    [
        (EQUAL, 40, 40, 0.0, 0.1, 1),
        (EQUAL, 40, 55, 0.0, 0.1, 2),
        (EQUAL, 9, 200, 0.0, 1.0, 1),
        ((512, 1024, 2048), 40, 55, 5.0, 1.0, 1),
    ],
)
def test_no_request_fails_in_a_rush(
    hosts_mib: tuple[int, ...], busy: int, peak_mib: int, arrival_s: float, growth_s: float, days: int
) -> None:
    rush = Rush(60, busy, 256 * MIB, 2 * MIB, peak_mib * MIB, arrival_s, growth_s, days)
    result = replay(rush, sizes(*hosts_mib))
    assert (result.frozen, result.failures) == (60, 0)


@pytest.mark.slow
def test_steady_sites_stay_on_a_nearly_full_node() -> None:
    result = replay(Rush(6, 6, 256 * MIB, 2 * MIB, 100 * MIB, arrival_s=5.0, growth_s=0.1), sizes(256, 256, 256))
    assert (result.thaws + result.starts, result.failures) == (6, 0)


@pytest.mark.slow
def test_frozen_sites_yield_their_memory_before_a_rush_needs_it() -> None:
    rush = Rush(100, 20, 256 * MIB, 12 * MIB, 40 * MIB, arrival_s=0.0, growth_s=0.5)
    assert replay(rush, sizes(512, 512, 512)).failures == 0


@pytest.mark.slow
def test_large_limits_do_not_reduce_the_sites_on_a_quiet_node() -> None:
    result = replay(Rush(150, 80, 256 * MIB, 2 * MIB, 2 * MIB), sizes(1024))
    assert (result.frozen, result.thaws, result.failures) == (150, 80, 0)


@pytest.mark.slow
def test_command_finds_the_fewest_hosts() -> None:
    arguments = ["--sites", "12", "--busy", "12", "--peak", "80M", "--host-memory", "512M", "--json"]
    document = json.loads(CliRunner().invoke(rush_command, arguments).output)
    assert document["hosts_needed"] == 3
    assert [(result["hosts"], result["kills"] > 0) for result in document["replays"]] == [(2, True), (3, False)]


@pytest.mark.parametrize(("option", "value"), [("--busy", "13"), ("--peak", "1G"), ("--host-memory", "10M")])
def test_command_names_an_impossible_option(option: str, value: str) -> None:
    arguments = ["--sites", "12", "--busy", "12", "--peak", "80M", "--host-memory", "512M", option, value]
    error = CliRunner().invoke(rush_command, arguments).exception
    assert isinstance(error, CommandError)
    assert option in str(error)
