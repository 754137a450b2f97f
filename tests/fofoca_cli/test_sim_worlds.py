"""Tests for `fofoca sim world` and `fofoca sim gossip`, whose results depend only on the seed."""

import json
from collections.abc import Callable
from typing import Any

import pytest

import sim.faults.world


def test_same_seed_gives_identical_gossip_output(fofoca: Callable[..., Any]) -> None:
    words = ["sim", "gossip", "--nodes", "8", "--duration", "20", "--seed", "7", "--json"]
    first = fofoca(*words)
    second = fofoca(*words)
    assert first == second
    assert json.loads(first.out)["nodes"] == 8
    assert "8 nodes, seed 7" in fofoca(*words[:-1]).out


def test_simulation_without_violations_exits_0(fofoca: Callable[..., Any]) -> None:
    one = fofoca("sim", "world", "--nodes", "4", "--homes", "2", "--seed", "3")
    assert one.code == 0
    assert "seed 3: 4 nodes, 2 homes" in one.out
    assert one == fofoca("sim", "world", "--nodes", "4", "--homes", "2", "--seed", "3")
    assert (
        fofoca("sim", "world", "--nodes", "3", "--seeds", "2").out
        == "2 seeds starting at 1: none violated a guarantee\n"
    )


def test_impossible_parameters_exit_2(fofoca: Callable[..., Any]) -> None:
    for words in (["gossip", "--nodes", "1"], ["gossip", "--loss", "2"], ["world", "--nodes", "0"]):
        result = fofoca("sim", *words)
        assert result.code == 2
        assert result.err.startswith("fofoca: ")


def test_ctrl_c_reports_number_of_seeds_tried(fofoca: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    real = sim.faults.world.run_world

    def pressed_at_seven(seed: int, *arguments: Any, **words: Any) -> Any:
        if seed == 7:
            raise KeyboardInterrupt
        return real(seed, *arguments, **words)

    monkeypatch.setattr("fofoca_cli.sim.worlds.run_world", pressed_at_seven)
    done = fofoca("sim", "world", "--nodes", "3", "--homes", "1", "--jobs", "3", "--seed", "5", "--seeds", "9")
    assert (done.code, done.out) == (130, "2 seeds starting at 5: none violated a guarantee\n")
    assert "interrupted after 2 of 9 seeds" in done.err
