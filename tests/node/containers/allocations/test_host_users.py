"""Tests for host accounts: which accounts may submit as themselves, what their jobs can access, and a script's
environment.
"""

import os
import pwd
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from starlette.datastructures import Headers

from cluster import KeyRing
from fofoca.sync_manifest import MANIFEST
from node.api.framework.auth import ACCOUNT, LOCAL_UID, Authenticator
from node.base.errors import InvalidConfig, NotPermitted
from node.base.notation.task_ranges import element_number
from node.config.host import HostSection
from node.config.sections import RuntimeSection
from node.containers.allocations.container_spec import OfferedResources, container_spec
from node.containers.allocations.faults import is_node_fault
from node.containers.allocations.resources.allowances import NotAllowed
from node.containers.allocations.resources.host_grants import HostGrants
from node.containers.allocations.slurm_variables import slurm_variables
from node.containers.runtime.launcher import SCRIPT
from node.containers.runtime.spec import ContainerSpec
from node.host import public_programs
from node.host.accounts import AccountMismatch, Accounts
from node.host.public_programs import PROGRAMS, is_public, write
from node.images.stack import ImageStack
from node.security.tokens import Role
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.files import Files
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.script import Script
from scheduler.model.spec.user import HostUser
from scheduler.model.task import Allocation, AllocationId

CURRENT_ACCOUNT = pwd.getpwuid(os.getuid())
ANA = HostUser(name="ana", uid=1001, gid=1001, groups=(1001, 27), home="/home/ana")
TEXT = "#!/bin/sh\ntrue\n"


def allocation(index: int = 0, nodes: tuple[str, ...] = (), **fields: Any) -> Allocation:
    spec = JobSpec(name="fit", argv=(), request=Resources(4000, 2 << 30), script=Script(text=TEXT), user=ANA)
    return Allocation(AllocationId(1001, index, 1), "n1", "ana", msgspec.structs.replace(spec, **fields), nodes)


class SameAccounts(Accounts):
    """Accounts that match on every host."""

    def verify(self, user: HostUser) -> HostUser:
        """Accept any user."""
        return user


async def fetch(home: str, job: int) -> str:
    return f"#!/bin/sh\n# of {job} from {home}\n"


async def granted(of: Allocation, settings: HostSection | None = None, **fields: Any) -> ContainerSpec:
    container = container_spec(
        of,
        RuntimeSection(),
        node="n2",
        offered=OfferedResources(4000, 1 << 30),
        image=ImageStack((Path("/image"),)),
        user_base=100_000,
    )
    grants = HostGrants("n2", settings or HostSection(), SameAccounts(), fetch, "/run/fofoca", **fields)
    return await grants.add(container, of)


@pytest.mark.parametrize(
    ("artifact", "stdout", "expected"),
    [
        (MANIFEST, "", "/run/work/slurm-1001.out"),
        (MANIFEST, "./logs/%j", "/run/work/logs/1001"),
        (MANIFEST, "../out", "/srv/p/../out"),
        (MANIFEST, "/data/out", "/data/out"),
        ("l*", "logs/%j", "/run/work/logs/1001"),
        ("model", "", "/srv/p/slurm-1001.out"),
    ],
)
async def test_output_file_is_in_the_work_directory_if_it_returns(artifact: str, stdout: str, expected: str) -> None:
    script = Script(text=TEXT, directory="/srv/p", stdout=stdout, stdin="in")
    session = (await granted(allocation(script=script, files=Files(artifacts=(artifact,))))).session
    assert session is not None
    assert (session.stdout, session.stdin) == (expected, "/run/work/in" if artifact == MANIFEST else "/srv/p/in")
    assert session.may_omit_output == (stdout != "/data/out")


async def test_script_starts_only_after_srun_is_installed(autojump_clock) -> None:
    installed = trio.Event()
    with pytest.raises(trio.TooSlowError), trio.fail_after(60):
        await granted(allocation(), commands_installed=installed)
    installed.set()
    assert (await granted(allocation(), commands_installed=installed)).script == TEXT


@pytest.mark.parametrize("assignable", [(), ("c 1:7",)])
async def test_login_profile_withholds_gpus_and_assignable_devices(assignable: tuple[str, ...]) -> None:
    of = allocation(image="host", network="none")
    spec = replace(await granted(of), rootfs=None, first=False)
    allowed: list[str] = []
    settings = HostSection(isolation="login")
    grants = HostGrants("n2", settings, SameAccounts(), fetch, "", allowed.extend, assignable=lambda: assignable)
    login = (await grants.isolate(spec, of)).login
    assert login is not None
    assert list(login.device_rules) == allowed
    assert "c *:* rwm" not in allowed
    assert ("c 1:* rwm" in allowed) == (not assignable)


def test_service_accounts_are_not_allowed_by_default() -> None:
    accounts = Accounts()
    assert accounts.find(65_534) is None, "nobody"
    assert accounts.find(1) is None, "a service"
    root = accounts.find(0)
    assert root is not None
    assert root.name == "root"
    assert accounts.find(3_999_999_999) is None, "no account at all"


def test_operator_can_allow_accounts_and_groups() -> None:
    for allowed, is_allowed in (
        ([CURRENT_ACCOUNT.pw_name], True),
        ([f"@{CURRENT_ACCOUNT.pw_name}"], True),
        (["ana", "@no-such-group"], CURRENT_ACCOUNT.pw_uid == 0),
    ):
        assert (Accounts(allowed).find(CURRENT_ACCOUNT.pw_uid) is not None) is is_allowed


def test_uids_reserved_for_containers_match_no_account() -> None:
    """Otherwise a container could authenticate as the host account that has the same uid."""
    assert (
        Accounts([CURRENT_ACCOUNT.pw_name], lambda uid: uid == CURRENT_ACCOUNT.pw_uid).find(CURRENT_ACCOUNT.pw_uid)
        is None
    )


def test_account_from_another_host_must_match_local_account() -> None:
    user = HostUser(name=CURRENT_ACCOUNT.pw_name, uid=CURRENT_ACCOUNT.pw_uid, gid=CURRENT_ACCOUNT.pw_gid)
    Accounts().verify(user)
    for other, message in (
        (msgspec.structs.replace(user, name="no-such-name"), "account no-such-name does not exist on this host"),
        (
            msgspec.structs.replace(user, uid=4242),
            f"{CURRENT_ACCOUNT.pw_name} has uid {CURRENT_ACCOUNT.pw_uid} on this host instead of 4242",
        ),
    ):
        with pytest.raises(AccountMismatch, match=message) as refused:
            Accounts().verify(other)
        assert is_node_fault(refused.value), "other nodes are asked"


def test_found_account_is_available_without_a_lookup_until_it_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    accounts = Accounts()
    assert accounts.recently_found(0) is None
    root = accounts.find(0)
    assert accounts.recently_found(0) is root
    monkeypatch.setattr("node.host.accounts.CACHE_TTL_S", 0.0)
    assert accounts.recently_found(0) is None


def test_only_successful_account_checks_are_cached() -> None:
    accounts = Accounts()
    user = HostUser(name="root", uid=0, gid=0)
    assert not accounts.recently_verified(user)
    accounts.verify(user)
    with pytest.raises(AccountMismatch):
        accounts.verify(msgspec.structs.replace(user, uid=1))
    assert accounts.recently_verified(user)
    assert not accounts.recently_verified(msgspec.structs.replace(user, uid=1))


def test_local_caller_is_identified_by_kernel_credentials() -> None:
    authenticator = Authenticator(KeyRing(bytes(32), label="c"))
    ana = authenticator.principal(Headers(), {LOCAL_UID: 1001, ACCOUNT: ANA})
    assert (ana.name, ana.role, ana.account) == ("ana", Role.USER, ANA)
    root = HostUser(name="root", uid=0, gid=0)
    assert authenticator.principal(Headers(), {LOCAL_UID: 0, ACCOUNT: root}).admin
    with pytest.raises(NotPermitted, match=r"UID 33 .*host\.users"):
        authenticator.principal(Headers(), {LOCAL_UID: 33, ACCOUNT: None})
    odd = HostUser(name="ANA$", uid=1002, gid=1)
    with pytest.raises(NotPermitted, match="1 to 128 letters"):
        authenticator.principal(Headers(), {LOCAL_UID: 1002, ACCOUNT: odd})


async def test_script_runs_as_its_user_in_submit_directory() -> None:
    script = Script(text=TEXT, arguments=("a b",), directory="/home/ana/x", stdin="in", umask=0o27)
    container = await granted(allocation(image="host", script=script, env=(("PATH", "/own"), ("HOME", "/home/ana"))))
    assert container.session is not None
    assert (container.session.uid, container.session.gid, container.session.groups, container.session.umask) == (
        1001,
        1001,
        (1001, 27),
        0o27,
    )
    assert (container.argv, container.script, container.workdir) == ((SCRIPT, "a b"), TEXT, "/home/ana/x")
    assert (container.session.stdin, container.session.stdout) == ("/home/ana/x/in", "/home/ana/x/slurm-1001.out")
    assert container.host_folders is not None
    assert (container.host_folders.system, container.host_folders.writable) == (True, ("/home",))
    assert dict(container.env)["PATH"] == "/run/fofoca/bin:/own"
    assert (dict(container.env)["TMPDIR"], dict(container.env)["HOSTNAME"]) == (
        "/tmp",
        dict(container.env)["SLURMD_NODENAME"],
    )


async def test_script_gets_time_variables_and_overrides_host_environment() -> None:
    for_all = HostSection(environment=("MODULEPATH=/sw", "SLURM_MPI_TYPE=pmix"))
    env = dict((await granted(allocation(time_limit_s=600.0, env=(("MODULEPATH", "/own"),)), for_all)).env)
    assert (env["MODULEPATH"], env["SLURM_MPI_TYPE"]) == ("/own", "pmix")
    assert int(env["SLURM_JOB_END_TIME"]) - int(env["SLURM_JOB_START_TIME"]) == 600


async def test_host_network_requires_operator_setting() -> None:
    with pytest.raises(NotAllowed, match=r"host\.network"):
        await granted(allocation(network="host"))
    assert (await granted(allocation(network="host"), HostSection(network=True))).host_network


async def test_job_user_overrides_image_user() -> None:
    """Otherwise the launcher could not switch to the job's user."""
    container = await granted(allocation())
    assert (container.user, container.groups, container.command_ids, container.command_host_ids) == (
        (0, 0),
        (),
        (1001, 1001),
        (1001, 1001),
    )


async def test_large_script_is_fetched_from_home_node() -> None:
    container = await granted(allocation(script=Script(text_at_home=True)))
    assert (container.argv, container.script) == ((SCRIPT,), "#!/bin/sh\n# of 1001 from n1\n")


async def test_each_array_task_has_its_own_output_file() -> None:
    array = ArrayRange(0, 3)
    for stdout, name in (
        ("", "slurm-1001_2.out"),
        ("o.%j", f"o.{element_number(1001, 2)}"),
        ("/tmp/%A.%2a", "/tmp/1001.02"),
    ):
        container = await granted(allocation(2, array=array, script=Script(text=TEXT, stdout=stdout)))
        assert container.session is not None
        assert container.session.stdout == os.path.join("/home/ana", name)


async def test_gang_script_runs_only_in_first_task() -> None:
    gang = Gang(nodes=2)
    first, second = [await granted(allocation(index, ("n2", "n3"), gang=gang)) for index in range(2)]
    assert first.argv == (SCRIPT,)
    assert second.argv != (SCRIPT,)
    assert second.session is not None
    assert (second.session.stdout, second.session.stderr) == ("", "")


async def test_job_without_host_user_gets_no_host_access() -> None:
    container = await granted(allocation(user=None))
    assert (container.session, container.host_folders, container.script) == (None, None, TEXT)
    with pytest.raises(NotAllowed, match="requires a local account"):
        await granted(allocation(user=None, image="host"))
    with pytest.raises(NotAllowed, match=r"host\.files"):
        await granted(allocation(image="host"), HostSection(files=False))


def test_script_gets_slurm_environment_variables() -> None:
    script = Script(text=TEXT, directory="/home/ana", tasks=5)
    variables = slurm_variables(allocation(1, ("n2", "n3", "n2"), gang=Gang(nodes=2), script=script), "n3", "hpc")
    assert {name.removeprefix("SLURM_"): variables[name] for name in variables}.items() >= {
        "JOB_ID": "1001", "NODEID": "1", "NNODES": "2", "NTASKS": "5", "TASKS_PER_NODE": "3,2", "CPUS_PER_TASK": "1",
        "JOB_CPUS_PER_NODE": "4(x2)", "JOB_NODELIST": "n[2-3]", "MEM_PER_NODE": "2048", "CLUSTER_NAME": "hpc",
        "SUBMIT_DIR": "/home/ana", "SUBMIT_HOST": "n1", "JOB_USER": "ana", "JOB_UID": "1001",
    }.items()  # fmt: skip
    assert "SLURM_ARRAY_TASK_ID" not in variables
    in_array = slurm_variables(allocation(6, array=ArrayRange(2, 9, 4)), "n2", "hpc")
    assert [in_array[f"SLURM_ARRAY_TASK_{name}"] for name in ("ID", "MIN", "MAX", "COUNT", "STEP")] == list("62624")
    assert slurm_variables(allocation(script=None), "n2", "hpc") == {}


@pytest.mark.parametrize("folder", ["/proc", "/run/x", "/home/a b", "/home/../etc", "home"])
def test_only_ordinary_host_directories_can_be_writable(folder: str) -> None:
    with pytest.raises(InvalidConfig, match=r"host\.writable"):
        HostSection(writable=(folder,))
    HostSection(writable=("/home", "/scratch/", "/tmp"))


def test_previous_module_copy_is_retained_after_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public_programs, "PRIVATE_DIRECTORIES", ("/",))  # Force the modules to be copied.
    package_dir = tmp_path / "node"
    package_dir.mkdir()
    (package_dir / "tool.py").write_text("one")
    folder_of = public_programs._package_directory
    monkeypatch.setattr(
        public_programs, "_package_directory", lambda name: package_dir if name == "node" else folder_of(name)
    )
    monkeypatch.setattr(public_programs, "PACKAGES", ("node",))
    monkeypatch.setattr(public_programs, "DEPENDENCIES", ("click",))

    def copies() -> list[str]:
        write(tmp_path / "bin", tmp_path / "modules")
        directories = sorted((tmp_path / "modules").iterdir(), key=lambda path: path.stat().st_mtime_ns)
        assert str(directories[-1]) in (tmp_path / "bin" / "sbatch").read_text()
        return [(directory / "node" / "tool.py").read_text() for directory in directories]

    def update(text: str) -> None:
        (package_dir / "tool.py").unlink()  # pip, dpkg and git replace files
        (package_dir / "tool.py").write_text(text)

    assert copies() == copies() == ["one"]
    update("two")
    assert copies() == ["one", "two"]
    update("three")
    assert copies() == ["two", "three"]


def test_bytecode_compiled_by_agent_is_world_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "often").mkdir()
    (tmp_path / "often" / "tool.py").write_text("")
    monkeypatch.setattr(public_programs, "PRECOMPILED", {"node": (tmp_path / "often",)})
    umask = os.umask(0o077)  # the agent's umask
    try:
        write(tmp_path / "bin", tmp_path / "modules")
    finally:
        os.umask(umask)
    (compiled,) = (tmp_path / "often" / "__pycache__").iterdir()
    assert [path.stat().st_mode & 0o777 for path in (compiled.parent, compiled)] == [0o755, 0o644]


def test_installed_programs_are_executable_by_all_accounts(tmp_path: Path) -> None:
    write(tmp_path / "bin", tmp_path / "modules")
    for name in PROGRAMS:
        first, *_ = (tmp_path / "bin" / name).read_text().splitlines()
        assert is_public(first.removeprefix("#!").split()[0])
        assert (tmp_path / "bin" / name).stat().st_mode & 0o777 == 0o755
