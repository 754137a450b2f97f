"""What becomes of an allocation's wishes: limits that are always set, an environment that is clean."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.base.config.sections import RuntimeSection
from node.containers.allocations.container_spec import NO_MEMORY, NoCommand, Offered, container_spec, result
from node.containers.images.config import ImageConfig
from node.containers.images.stack import ImageStack
from node.containers.runtime.protocol import Exit
from node.containers.runtime.spec import ContainerSpec
from node.gateway.proxy import site_builder
from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import APPLICATION_VARIABLE, HOST_VARIABLE, PORT_VARIABLE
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


def made(settings: RuntimeSection | None = None, stack: ImageStack | None = None, **spec: Any) -> ContainerSpec:
    job = JobSpec(name="job", argv=("true",), request=Resources(250, 64 * MIB))
    job = msgspec.structs.replace(job, **spec)
    allocation = Allocation(AllocationId(12001, 3, 2), "n1", "ann", job)
    return container_spec(
        allocation, settings or RuntimeSection(), node="n2", offered=Offered(4000, 1 << 30),
        image=stack or ImageStack((Path("/image"),)),
        user_base=100_000,
    )  # fmt: skip


def test_arguments_go_to_the_images_entrypoint_in_place_of_its_cmd() -> None:
    config = ImageConfig(entrypoint=("/entry",), cmd=("serve",), workdir="/srv")
    stack = ImageStack((Path("/image"),), config)
    assert made(stack=stack, argv=()).argv == ("/entry", "serve")
    assert made(stack=stack, argv=(), arguments=("-c", "x")).argv == ("/entry", "-c", "x")
    assert made(stack=stack).argv == ("true",)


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
def test_systemd_is_known_by_its_name_or_because_the_job_says_so(
    tmp_path: Path, command: str, init: str, life: Life, expected: tuple[bool, str]
) -> None:
    (tmp_path / "sbin").mkdir()
    (tmp_path / "sbin/init").symlink_to(init or "nothing")
    spec = made(stack=ImageStack((tmp_path,)), argv=(command,), life=life)
    assert (spec.systemd, spec.stop_signal) == expected


def test_systemd_below_an_init_is_refused() -> None:
    job = JobSpec(name="job", argv=("true",), request=Resources(250, 64 * MIB), life=Life(systemd=True))
    validate(job)
    with pytest.raises(InvalidSpec, match=r"life\.systemd.*an init is process 1"):
        validate(msgspec.structs.replace(job, life=Life(systemd=True, init=True)))


def test_a_command_runs_in_the_folder_that_its_job_names() -> None:
    stack = ImageStack((Path("/image"),), ImageConfig(workdir="/srv"))
    assert made(stack=stack).workdir == "/srv"
    assert made(stack=stack, script=Script(directory="/data")).workdir == "/data"
    assert made(stack=stack, script=Script(text="#!/bin/sh", directory="/home/ana")).workdir == "/srv"


def test_open_limits_are_the_requested_memory_and_the_nodes_cpu() -> None:
    spec = made()
    assert (spec.memory_bytes, spec.cpu_milli, spec.cpu_limit_milli) == (64 * MIB, 250, 4000)
    assert made(request=Resources(8000, 64 * MIB)).cpu_limit_milli == 8000


def test_limits_that_were_asked_for_are_kept() -> None:
    spec = made(limit=Resources(500, 128 * MIB))
    assert (spec.memory_bytes, spec.cpu_milli, spec.cpu_limit_milli) == (128 * MIB, 250, 500)


def test_a_task_gets_the_nodes_processes_unless_it_asks_for_less() -> None:
    assert made(RuntimeSection(pids_max=100)).pids_max == 100
    assert made(RuntimeSection(pids_max=100), pids_max=20).pids_max == 20


def test_a_user_of_the_host_has_processes_by_cores() -> None:
    ana = HostUser("ana", 1000, 1000)
    asked = {"user": ana, "request": Resources(2000, 64 * MIB), "pids_max": 1 << 20}
    assert made(RuntimeSection(pids_max=100), **asked).pids_max == 2 * PIDS_PER_CORE


def test_temporary_files_in_memory_leave_half_of_it_to_the_task() -> None:
    assert made().tmpfs_bytes == 0
    assert made(RuntimeSection(tmpfs_bytes=64 * MIB)).tmpfs_bytes == 32 * MIB
    assert made(RuntimeSection(tmpfs_bytes=MIB)).tmpfs_bytes == MIB


def test_the_environment_is_clean_and_the_users_word_is_the_last() -> None:
    env = dict(made(env=(("HOME", "/work"), ("A", "b"))).env)
    assert env.pop("PATH")
    assert env == {
        "HOME": "/work",
        "A": "b",
        "HOSTNAME": "job12001-3",
        "FOFOCA_JOB_ID": "12001",
        "FOFOCA_TASK_INDEX": "3",
        "FOFOCA_ATTEMPT": "2",
        "FOFOCA_NODE": "n2",
    }


def test_every_variable_of_a_task_is_in_the_manual() -> None:
    manual = (Path(__file__).parents[4] / "docs" / "job.md").read_text()
    told = set(re.findall(r"^\| `([A-Z_]+|container)` \| (?:all|gangs|sites|containers) \|", manual, re.M))
    sites = set(re.findall(r"FOFOCA_SITE\w*", inspect.getsource(site_builder)))
    sites |= {HOST_VARIABLE, PORT_VARIABLE, APPLICATION_VARIABLE}
    assert told == dict(made(gang=Gang(nodes=2)).env).keys() | sites | {"container"}


def test_the_home_of_a_plain_process_is_left_to_its_runtime() -> None:
    spec = JobSpec(name="job", argv=("true",), request=Resources(250, 64 * MIB))
    allocation = Allocation(AllocationId(12001, 3, 2), "n1", "ann", spec)
    plain = container_spec(
        allocation, RuntimeSection(), node="n2", offered=Offered(4000, 1 << 30), image=None, user_base=0
    )
    assert "HOME" not in dict(plain.env)


CONFIG = ImageConfig(("/bin/serve",), ("--all",), (("PATH", "/app"), ("HOME", "/h"), ("LANG", "C")), "7:8", "/srv")


def test_what_a_job_leaves_open_is_as_its_image_says(tmp_path: Path) -> None:
    image = ImageStack((tmp_path, tmp_path / "base"), CONFIG)
    spec = made(stack=image, argv=(), image="web;base", env=(("LANG", "pt"),))
    assert spec.argv == ("/bin/serve", "--all")
    assert (spec.workdir, spec.user, spec.rootfs, spec.bases) == ("/srv", (7, 8), tmp_path, (tmp_path / "base",))
    env = dict(spec.env)
    assert (env["PATH"], env["HOME"], env["LANG"], env["FOFOCA_NODE"]) == ("/app", "/h", "pt", "n2")
    assert made(stack=image, argv=("/bin/other",)).argv == ("/bin/other",)


def test_the_images_user_is_in_their_groups(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text("web:x:7:8::/:")
    (tmp_path / "etc/group").write_text("video:x:44:web")
    spec = made(stack=ImageStack((tmp_path,), ImageConfig(user="web")))
    assert (spec.user, spec.groups) == ((7, 8), (44,))
    other = made(stack=ImageStack((tmp_path,), ImageConfig(user="web")), security=Security(user="1000:44"))
    assert (other.user, other.groups) == ((1000, 44), ())


def test_a_job_without_any_command_is_told_so() -> None:
    with pytest.raises(NoCommand, match="image web has none of its own"):
        made(argv=(), image="web")


def test_a_container_is_called_as_its_allocation() -> None:
    assert (made().name, made().hostname) == ("12001.3.2", "job12001-3")
    assert made(networking=Networking(hostname="b-u-shimoo-1")).hostname == "b-u-shimoo-1"


amounts = st.builds(Resources, st.integers(1, 10_000), st.integers(MIB, 1 << 40))


@given(amounts, st.booleans(), st.integers(1, 10_000))
def test_whatever_a_home_takes_makes_a_container(request_: Resources, limited: bool, pids_max: int) -> None:
    job = JobSpec(name="job", argv=("true",), request=request_, pids_max=pids_max)
    if limited:
        job = msgspec.structs.replace(job, limit=request_)
    validate(job)
    fields = {"request": job.request, "limit": job.limit, "pids_max": pids_max}
    spec = made(**fields)
    assert 0 < spec.memory_bytes <= max(job.limit.memory_bytes, job.request.memory_bytes)
    assert spec.cpu_limit_milli is not None
    assert spec.cpu_limit_milli >= 10


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        (Exit(exit_code=0, started_unix_s=1.0), Result(exit_code=0, started_unix_s=1.0)),
        (Exit(exit_code=137, signal=9, oom_killed=True), Result(exit_code=137, signal=9, oom_killed=True)),
        (Exit(exit_code=143, signal=15, timed_out=True), Result(exit_code=143, signal=15, timed_out=True)),
        (Exit(exit_code=0, killed_for_others=True), Result(exit_code=0)),
        (Exit(exit_code=1, killed_for_others=True), Result(error=NO_MEMORY, unfit=True)),
        (Exit(exit_code=137, signal=9, killed_for_others=True, memory_peak_bytes=GREEDY),
         Result(exit_code=137, signal=9, oom_killed=True, memory_peak_bytes=GREEDY)),
        (Exit(error="it never ran"), Result(error="it never ran")),
    ],
)  # fmt: skip
def test_an_exit_becomes_the_same_result(ending: Exit, expected: Result) -> None:
    job = JobSpec(name="job", argv=("true",), request=Resources(10, 64 * MIB), limit=Resources(0, 256 * MIB))
    assert result(ending, job) == expected
