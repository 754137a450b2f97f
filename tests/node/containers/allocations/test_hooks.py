"""Run real prolog, epilog and health check programs."""

from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from node.config.hooks import HooksSection
from node.containers.allocations.faults import is_node_fault
from node.containers.allocations.hooks import NodeHooks, PrologFailed
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId, Result
from tests.waiting import until

SPEC = JobSpec("fit", ("true",), Resources(1000, 1 << 20), env=(("LD_PRELOAD", "/home/ana/own.so"),))
ALLOCATION = Allocation(AllocationId(1001, 0, 1), "n1", "ana", SPEC)


def program(directory: Path, text: str) -> str:
    path = directory / "hook"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


def test_hooks_get_facts_about_the_job_but_not_its_environment(tmp_path: Path) -> None:
    drains: list[str] = []
    hook = program(
        tmp_path, "echo $SLURM_JOB_ID $SLURM_JOB_USER $SLURM_JOB_GPUS $FOFOCA_EXIT_CODE $LD_PRELOAD >>$0.out"
    )
    hooks = NodeHooks(HooksSection(prolog=hook, epilog=hook), "n1", "lab", drains.append)
    trio.run(hooks.prolog, ALLOCATION, "0,3")
    trio.run(hooks.epilog, ALLOCATION, "", Result(exit_code=5))
    assert (tmp_path / "hook.out").read_text() == "1001 ana 0,3\n1001 ana 5\n"
    assert not drains
    assert hooks.apply_to(SPEC)
    assert not hooks.apply_to(replace(SPEC, kind=JobKind.SERVICE))


@pytest.mark.parametrize(
    ("text", "timeout_s", "reason"),
    [
        ("echo checking; echo no scratch >&2; exit 3", 60.0, "no scratch (exit code 3)"),
        ("kill -9 $$", 60.0, "signal 9"),
        ("sleep 600", 0.1, "no result after 0.1 s"),
    ],
)
def test_failed_prolog_drains_node_and_is_its_fault(tmp_path: Path, text: str, timeout_s: float, reason: str) -> None:
    drains: list[str] = []
    hooks = NodeHooks(HooksSection(prolog=program(tmp_path, text), timeout_s=timeout_s), "n1", "lab", drains.append)
    with pytest.raises(PrologFailed) as raised:
        trio.run(hooks.prolog, ALLOCATION, "")
    assert is_node_fault(raised.value)
    assert drains == [f"prolog failed: {reason}"]


def test_missing_health_check_drains_node() -> None:
    drains: list[str] = []

    async def check_once() -> None:
        with trio.CancelScope() as scope:

            def drain(reason: str) -> None:
                drains.append(reason)
                scope.cancel()

            await NodeHooks(HooksSection(health_check="/no/such/nhc"), "n1", "lab", drain).check_health_forever()

    trio.run(check_once)
    assert drains == ["health check failed: cannot run /no/such/nhc: No such file or directory"]


def test_node_has_a_fault_until_its_first_health_check_finishes() -> None:
    drains: list[str] = []
    hooks = NodeHooks(HooksSection(health_check="/bin/true"), "n1", "lab", drains.append)
    assert "health check" in hooks.startup_fault()
    assert not NodeHooks(HooksSection(), "n1", "lab", drains.append).startup_fault()

    async def wait_for_check() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hooks.check_health_forever)
            await until(lambda: not hooks.startup_fault())
            nursery.cancel_scope.cancel()

    trio.run(wait_for_check)
    assert not drains
