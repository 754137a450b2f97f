"""Tests for converting an allocation into a container specification, including default limits and the environment."""

import inspect
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.config.sections import RuntimeSection
from node.containers.allocations.container_spec import (
    NO_MEMORY,
    OVER_REQUEST,
    NoCommand,
    OfferedResources,
    allocation_of,
    container_spec,
    labels_of,
    result,
)
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec
from node.gateway.proxy import site_builder
from node.images.config import ImageConfig
from node.images.stack import ImageStack
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import APPLICATION_VARIABLE, HOST_VARIABLE, PORT_VARIABLE, SITE_VARIABLE
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.life import Life
from scheduler.model.spec.networking import Networking
from scheduler.model.spec.script import Script
from scheduler.model.spec.security import Security
from scheduler.model.spec.user import PIDS_PER_CORE, HostUser
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.model.validate import validate

MIB = 1 << 20
GREEDY = 128 * MIB


def make_spec(settings: RuntimeSection | None = None, stack: ImageStack | None = None, **spec: Any) -> ContainerSpec:
    job = JobSpec(name="job", argv=("true",), request=Resources(250, 64 * MIB))
    job = msgspec.structs.replace(job, **spec)
    allocation = Allocation(AllocationId(12001, 3, 2), "n1", "ann", job)
    return container_spec(
        allocation, settings or RuntimeSection(), node="n2", offered=OfferedResources(4000, 1 << 30),
        image=stack or ImageStack((Path("/image"),)),
        user_base=100_000,
    )  # fmt: skip


def test_arguments_replace_image_cmd_and_keep_entrypoint() -> None:
    config = ImageConfig(entrypoint=("/entry",), cmd=("serve",), workdir="/srv")
    stack = ImageStack((Path("/image"),), config)
    assert make_spec(stack=stack, argv=()).argv == ("/entry", "serve")
    assert make_spec(stack=stack, argv=(), arguments=("-c", "x")).argv == ("/entry", "-c", "x")
    assert make_spec(stack=stack).argv == ("true",)


@pytest.mark.parametrize(
    ("command", "init", "life", "expected"),
    [
        ("/lib/systemd/systemd", "", Life(), (True, "RTMIN+3")),
        ("/sbin/init", "../lib/systemd/systemd", Life(), (True, "RTMIN+3")),
        ("init", "/lib/systemd/systemd", Life(stop_signal="INT"), (True, "INT")),
        ("/entrypoint.sh", "", Life(systemd=True), (True, "RTMIN+3")),
        ("/entrypoint.sh", "/lib/systemd/systemd", Life(), (False, "TERM")),
        ("/sbin/init", "/bin/busybox", Life(), (False, "TERM")),
        ("/lib/systemd/systemd", "", Life(init=True), (False, "TERM")),
    ],
)
def test_systemd_is_detected_by_name_or_job_setting(
    tmp_path: Path, command: str, init: str, life: Life, expected: tuple[bool, str]
) -> None:
    (tmp_path / "sbin").mkdir()
    (tmp_path / "sbin/init").symlink_to(init or "nothing")
    spec = make_spec(stack=ImageStack((tmp_path,)), argv=(command,), life=life)
    assert (spec.systemd, spec.stop_signal) == expected


def test_systemd_combined_with_init_is_rejected() -> None:
    job = JobSpec(name="job", argv=("true",), request=Resources(250, 64 * MIB), life=Life(systemd=True))
    validate(job)
    with pytest.raises(InvalidSpec, match=r"life\.systemd.*an init process is PID 1"):
        validate(msgspec.structs.replace(job, life=Life(systemd=True, init=True)))


def test_command_runs_in_directory_specified_by_job() -> None:
    stack = ImageStack((Path("/image"),), ImageConfig(workdir="/srv"))
    assert make_spec(stack=stack).workdir == "/srv"
    assert make_spec(stack=stack, script=Script(directory="/data")).workdir == "/data"
    assert make_spec(stack=stack, script=Script(text="#!/bin/sh", directory="/home/ana")).workdir == "/srv"


def test_default_limits_are_requested_memory_and_node_cpu() -> None:
    spec = make_spec()
    assert (spec.memory_bytes, spec.cpu_milli, spec.cpu_limit_milli) == (64 * MIB, 250, 4000)
    assert make_spec(request=Resources(8000, 64 * MIB)).cpu_limit_milli == 8000


def test_explicit_limits_are_applied() -> None:
    spec = make_spec(limit=Resources(500, 128 * MIB))
    assert (spec.memory_bytes, spec.cpu_milli, spec.cpu_limit_milli) == (128 * MIB, 250, 500)


def test_task_gets_node_pid_limit_unless_it_requests_less() -> None:
    assert make_spec(RuntimeSection(pids_max=100)).pids_max == 100
    assert make_spec(RuntimeSection(pids_max=100), pids_max=20).pids_max == 20


def test_host_user_pid_limit_scales_with_cores() -> None:
    ana = HostUser("ana", 1000, 1000)
    requested = {"user": ana, "request": Resources(2000, 64 * MIB), "pids_max": 1 << 20}
    assert make_spec(RuntimeSection(pids_max=100), **requested).pids_max == 2 * PIDS_PER_CORE


def test_tmpfs_uses_at_most_half_of_task_memory() -> None:
    assert make_spec().tmpfs_bytes == 0
    assert make_spec(RuntimeSection(tmpfs_bytes=64 * MIB)).tmpfs_bytes == 32 * MIB
    assert make_spec(RuntimeSection(tmpfs_bytes=MIB)).tmpfs_bytes == MIB


def test_environment_is_minimal_and_job_variables_take_precedence() -> None:
    env = dict(make_spec(env=(("HOME", "/work"), ("A", "b"))).env)
    assert env.pop("PATH")
    assert env == {
        "HOME": "/work",
        "A": "b",
        "HOSTNAME": "job12001-3",
        "FOFOCA_JOB_ID": "12001",
        "FOFOCA_TASK_INDEX": "3",
        "FOFOCA_ATTEMPT": "2",
        "FOFOCA_NODE": "n2",
        "PYTHONUNBUFFERED": "1",
    }


def test_every_task_variable_is_documented() -> None:
    manual = (Path(__file__).parents[4] / "docs/reference/job-options.md").read_text()
    documented = set(re.findall(r"^\| `([A-Z_]+|container)` \| (?:all|gangs|sites|containers) \|", manual, re.M))
    sites = set(re.findall(r"FOFOCA_SITE\w*", inspect.getsource(site_builder)))
    sites |= {SITE_VARIABLE, HOST_VARIABLE, PORT_VARIABLE, APPLICATION_VARIABLE}
    assert documented == dict(make_spec(gang=Gang(nodes=4)).env).keys() | sites | {"container"}


def test_home_variable_of_plain_process_is_left_to_runtime() -> None:
    spec = JobSpec(name="job", argv=("true",), request=Resources(250, 64 * MIB))
    allocation = Allocation(AllocationId(12001, 3, 2), "n1", "ann", spec)
    plain = container_spec(
        allocation, RuntimeSection(), node="n2", offered=OfferedResources(4000, 1 << 30), image=None, user_base=0
    )
    assert "HOME" not in dict(plain.env)


CONFIG = ImageConfig(("/bin/serve",), ("--all",), (("PATH", "/app"), ("HOME", "/h"), ("LANG", "C")), "7:8", "/srv")


def test_image_config_supplies_defaults_for_job(tmp_path: Path) -> None:
    image = ImageStack((tmp_path, tmp_path / "base"), CONFIG)
    spec = make_spec(stack=image, argv=(), image="web;base", env=(("LANG", "pt"),))
    assert spec.argv == ("/bin/serve", "--all")
    assert (spec.workdir, spec.user, spec.rootfs, spec.bases) == ("/srv", (7, 8), tmp_path, (tmp_path / "base",))
    env = dict(spec.env)
    assert (env["PATH"], env["HOME"], env["LANG"], env["FOFOCA_NODE"]) == ("/app", "/h", "pt", "n2")
    assert make_spec(stack=image, argv=("/bin/other",)).argv == ("/bin/other",)


def test_image_user_gets_supplementary_groups(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text("web:x:7:8::/:")
    (tmp_path / "etc/group").write_text("video:x:44:web")
    spec = make_spec(stack=ImageStack((tmp_path,), ImageConfig(user="web")))
    assert (spec.user, spec.groups) == ((7, 8), (44,))
    other = make_spec(stack=ImageStack((tmp_path,), ImageConfig(user="web")), security=Security(user="1000:44"))
    assert (other.user, other.groups) == ((1000, 44), ())


def test_job_without_command_raises_no_command() -> None:
    with pytest.raises(NoCommand, match="image web has no default command"):
        make_spec(argv=(), image="web")


def test_container_is_named_after_allocation() -> None:
    assert (make_spec().name, make_spec().hostname) == ("12001.3.2", "job12001-3")
    assert make_spec(networking=Networking(hostname="b-u-shimoo-1")).hostname == "b-u-shimoo-1"


amounts = st.builds(Resources, st.integers(1, 10_000), st.integers(MIB, 1 << 40))


@given(amounts, st.booleans(), st.integers(1, 10_000))
def test_every_valid_job_yields_valid_container_spec(request_: Resources, limited: bool, pids_max: int) -> None:
    job = JobSpec(name="job", argv=("true",), request=request_, pids_max=pids_max)
    if limited:
        job = msgspec.structs.replace(job, limit=request_)
    validate(job)
    fields = {"request": job.request, "limit": job.limit, "pids_max": pids_max}
    spec = make_spec(**fields)
    assert 0 < spec.memory_bytes <= max(job.limit.memory_bytes, job.request.memory_bytes)
    assert spec.cpu_limit_milli is not None
    assert spec.cpu_limit_milli >= 10


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        (Exit(exit_code=0, started_unix_s=1.0), Result(exit_code=0, started_unix_s=1.0)),
        (Exit(exit_code=137, signal=9, oom_killed=True), Result(exit_code=137, signal=9, oom_killed=True)),
        (Exit(exit_code=143, signal=15, timed_out=True), Result(exit_code=143, signal=15, timed_out=True)),
        (Exit(exit_code=0, killed_for_others=True), Result(error=NO_MEMORY, unfit=True)),
        (Exit(exit_code=0, killed_for_others=True, memory_peak_bytes=GREEDY),
         Result(exit_code=0, oom_killed=True, memory_peak_bytes=GREEDY, unhealthy=OVER_REQUEST)),
        (Exit(exit_code=1, killed_for_others=True), Result(error=NO_MEMORY, unfit=True)),
        (Exit(exit_code=137, signal=9, killed_for_others=True, memory_peak_bytes=GREEDY),
         Result(exit_code=137, signal=9, oom_killed=True, memory_peak_bytes=GREEDY, unhealthy=OVER_REQUEST)),
        (Exit(error="it never ran"), Result(error="it never ran")),
    ],
)  # fmt: skip
def test_exit_is_converted_to_matching_result(ending: Exit, expected: Result) -> None:
    job = JobSpec(name="job", argv=("true",), request=Resources(10, 64 * MIB), limit=Resources(0, 256 * MIB))
    assert result(ending, job) == expected


def test_service_that_survived_a_node_wide_oom_kill_can_exit_successfully() -> None:
    service = JobSpec(name="web", argv=("true",), request=Resources(10, 64 * MIB), kind=JobKind.SERVICE)
    assert result(Exit(exit_code=0, killed_for_others=True), service).success


@pytest.mark.parametrize("removed", [1, 4])
def test_record_that_a_power_failure_has_torn_is_ignored(removed: int) -> None:
    allocation = Allocation(AllocationId(12001, 3, 2), "n1", "ann", JobSpec("torn", ("true",), Resources(100, 1 << 20)))
    ((name, text),) = labels_of(allocation)
    whole, torn = (ContainerSpec(name="c", argv=("sh",), labels=((name, value),)) for value in (text, text[removed:]))
    assert (allocation_of(whole), allocation_of(torn)) == (allocation, None)


def test_warning_for_the_script_skips_members_that_only_reserve_resources() -> None:
    script: dict[str, Any] = {"argv": (), "script": Script(text="#!/bin/sh")}
    to_steps = Life(warn_signal="USR1", warn_s=30.0)
    to_command = Life(warn_signal="USR1", warn_s=30.0, warn_alone=True)
    assert make_spec(**script, gang=Gang(4), life=to_command).warn_signal == ""
    assert make_spec(**script, gang=Gang(4), life=to_steps).warn_signal == "USR1"
    assert make_spec(**script, life=to_command).warn_signal == "USR1"
    assert make_spec(gang=Gang(4), life=to_command).warn_signal == "USR1"
