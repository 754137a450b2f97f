"""Which accounts of a host use it as themselves, what their jobs get of it, and what a script is told."""

from __future__ import annotations

import os
import pwd
from pathlib import Path
from typing import Any

import msgspec
import pytest
from starlette.datastructures import Headers

from cluster import KeyRing
from node.api.framework.auth import ACCOUNT, LOCAL_UID, Authenticator
from node.base.config.host import HostSection
from node.base.config.sections import RuntimeSection
from node.base.errors import InvalidConfig, NotPermitted
from node.base.host import public_programs
from node.base.host.accounts import Accounts, OtherAccount
from node.base.host.public_programs import PROGRAMS, is_public, write
from node.base.notation.task_ranges import element_number
from node.base.security.tokens import Role
from node.containers.allocations.container_spec import Offered, container_spec
from node.containers.allocations.faults import is_nodes_fault
from node.containers.allocations.resources.allowances import NotAllowed
from node.containers.allocations.resources.host_grants import HostGrants
from node.containers.allocations.slurm_variables import slurm_variables
from node.containers.images.stack import ImageStack
from node.containers.runtime.launcher import SCRIPT
from node.containers.runtime.spec import ContainerSpec
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.script import Script
from scheduler.model.spec.user import HostUser
from scheduler.model.task import Allocation, AllocationId

OWN = pwd.getpwuid(os.getuid())
ANA = HostUser(name="ana", uid=1001, gid=1001, groups=(1001, 27), home="/home/ana")
TEXT = "#!/bin/sh\ntrue\n"


def allocation(index: int = 0, nodes: tuple[str, ...] = (), **fields: Any) -> Allocation:
    spec = JobSpec(name="fit", argv=(), request=Resources(4000, 2 << 30), script=Script(text=TEXT), user=ANA)
    return Allocation(AllocationId(1001, index, 1), "n1", "ana", msgspec.structs.replace(spec, **fields), nodes)


class SameAccounts(Accounts):
    """Every host has all accounts."""

    def check_same(self, user: HostUser) -> None:
        """Whoever it is."""


async def fetch(home: str, job: int) -> str:
    return f"#!/bin/sh\n# of {job} from {home}\n"


async def granted(of: Allocation, settings: HostSection | None = None) -> ContainerSpec:
    made = container_spec(
        of,
        RuntimeSection(),
        node="n2",
        offered=Offered(4000, 1 << 30),
        image=ImageStack((Path("/image"),)),
        user_base=100_000,
    )
    return await HostGrants("n2", settings or HostSection(), SameAccounts(), fetch, "/run/fofoca").add(made, of)


def test_ordinary_accounts_may_and_services_may_not() -> None:
    accounts = Accounts()
    assert accounts.find(65_534) is None, "nobody"
    assert accounts.find(1) is None, "a service"
    root = accounts.find(0)
    assert root is not None
    assert root.name == "root"
    assert accounts.find(3_999_999_999) is None, "no account at all"


def test_an_operator_names_accounts_and_groups() -> None:
    for allowed, may in (
        ([OWN.pw_name], True),
        ([f"@{OWN.pw_name}"], True),
        (["ana", "@no-such-group"], OWN.pw_uid == 0),
    ):
        assert (Accounts(allowed).find(OWN.pw_uid) is not None) is may


def test_ids_of_containers_are_nobodys() -> None:
    """Else whoever runs a container could call as the account that has its id."""
    assert Accounts([OWN.pw_name], lambda uid: uid == OWN.pw_uid).find(OWN.pw_uid) is None


def test_another_hosts_account_has_to_be_the_same_one_here() -> None:
    user = HostUser(name=OWN.pw_name, uid=OWN.pw_uid, gid=OWN.pw_gid)
    Accounts().check_same(user)
    for other, said in (
        (msgspec.structs.replace(user, name="no-such-name"), "this host has no account no-such-name"),
        (msgspec.structs.replace(user, uid=4242), f"{OWN.pw_name} has uid {OWN.pw_uid} here, not 4242"),
    ):
        with pytest.raises(OtherAccount, match=said) as refused:
            Accounts().check_same(other)
        assert is_nodes_fault(refused.value), "other nodes are asked"


def test_only_accounts_that_were_the_same_are_not_looked_up_again() -> None:
    accounts, user = Accounts(), HostUser(name="root", uid=0, gid=0)
    assert not accounts.was_same(user)
    accounts.check_same(user)
    with pytest.raises(OtherAccount):
        accounts.check_same(msgspec.structs.replace(user, uid=1))
    assert accounts.was_same(user)
    assert not accounts.was_same(msgspec.structs.replace(user, uid=1))


def test_the_kernel_says_who_calls_and_a_token_may_say_otherwise() -> None:
    authenticator = Authenticator(KeyRing(bytes(32), label="c"))
    ana = authenticator.principal(Headers(), {LOCAL_UID: 1001, ACCOUNT: ANA})
    assert (ana.name, ana.role, ana.account) == ("ana", Role.USER, ANA)
    root = HostUser(name="root", uid=0, gid=0)
    assert authenticator.principal(Headers(), {LOCAL_UID: 0, ACCOUNT: root}).admin
    with pytest.raises(NotPermitted, match=r"uid 33 .*host\.users"):
        authenticator.principal(Headers(), {LOCAL_UID: 33, ACCOUNT: None})
    odd = HostUser(name="ANA$", uid=1002, gid=1)
    with pytest.raises(NotPermitted, match="small letters"):
        authenticator.principal(Headers(), {LOCAL_UID: 1002, ACCOUNT: odd})


async def test_a_script_runs_as_its_user_where_it_was_submitted() -> None:
    script = Script(text=TEXT, arguments=("a b",), directory="/home/ana/x", stdin="in", umask=0o27)
    made = await granted(allocation(image="host", script=script, env=(("PATH", "/own"), ("HOME", "/home/ana"))))
    assert made.session is not None
    assert (made.session.uid, made.session.gid, made.session.groups, made.session.umask) == (
        1001,
        1001,
        (1001, 27),
        0o27,
    )
    assert (made.argv, made.script, made.workdir) == ((SCRIPT, "a b"), TEXT, "/home/ana/x")
    assert (made.session.stdin, made.session.stdout) == ("/home/ana/x/in", "/home/ana/x/slurm-1001.out")
    assert made.host_folders is not None
    assert (made.host_folders.system, made.host_folders.writable) == (True, ("/home",))
    assert dict(made.env)["PATH"] == "/run/fofoca/bin:/own"
    assert (dict(made.env)["TMPDIR"], dict(made.env)["HOSTNAME"]) == ("/tmp", dict(made.env)["SLURMD_NODENAME"])


async def test_a_script_has_its_times_and_below_its_own_variables_those_for_all_jobs() -> None:
    for_all = HostSection(environment=("MODULEPATH=/sw", "SLURM_MPI_TYPE=pmix"))
    env = dict((await granted(allocation(time_limit_s=600.0, env=(("MODULEPATH", "/own"),)), for_all)).env)
    assert (env["MODULEPATH"], env["SLURM_MPI_TYPE"]) == ("/own", "pmix")
    assert int(env["SLURM_JOB_END_TIME"]) - int(env["SLURM_JOB_START_TIME"]) == 600


async def test_the_network_is_the_nodes_own_where_its_operator_says_so() -> None:
    with pytest.raises(NotAllowed, match=r"host\.network"):
        await granted(allocation(network="host"))
    assert (await granted(allocation(network="host"), HostSection(network=True))).host_network


async def test_the_images_own_user_is_nobody_beside_the_jobs() -> None:
    """Else the launcher could not become the job's user."""
    made = await granted(allocation())
    assert (made.user, made.groups, made.command_ids, made.command_host_ids) == ((0, 0), (), (1001, 1001), (1001, 1001))


async def test_a_large_script_comes_from_the_jobs_home() -> None:
    made = await granted(allocation(script=Script(text_at_home=True)))
    assert (made.argv, made.script) == ((SCRIPT,), "#!/bin/sh\n# of 1001 from n1\n")


async def test_each_task_of_an_array_has_a_file_of_its_own() -> None:
    array = ArrayRange(0, 3)
    for stdout, name in (
        ("", "slurm-1001_2.out"),
        ("o.%j", f"o.{element_number(1001, 2)}"),
        ("/tmp/%A.%2a", "/tmp/1001.02"),
    ):
        made = await granted(allocation(2, array=array, script=Script(text=TEXT, stdout=stdout)))
        assert made.session is not None
        assert made.session.stdout == os.path.join("/home/ana", name)


async def test_a_gangs_script_runs_once() -> None:
    gang = Gang(nodes=2)
    first, second = [await granted(allocation(index, ("n2", "n3"), gang=gang)) for index in range(2)]
    assert first.argv == (SCRIPT,)
    assert second.argv != (SCRIPT,)
    assert second.session is not None
    assert (second.session.stdout, second.session.stderr) == ("", "")


async def test_who_is_no_user_of_the_host_gets_nothing_of_it() -> None:
    made = await granted(allocation(user=None))
    assert (made.session, made.host_folders, made.script) == (None, None, TEXT)
    with pytest.raises(NotAllowed, match="own users"):
        await granted(allocation(user=None, image="host"))
    with pytest.raises(NotAllowed, match=r"host\.files"):
        await granted(allocation(image="host"), HostSection(files=False))


def test_a_script_is_told_what_slurm_would_tell() -> None:
    script = Script(text=TEXT, directory="/home/ana", tasks=5)
    told = slurm_variables(allocation(1, ("n2", "n3", "n2"), gang=Gang(nodes=2), script=script), "n3", "hpc")
    assert {name.removeprefix("SLURM_"): told[name] for name in told}.items() >= {
        "JOB_ID": "1001", "NODEID": "1", "NNODES": "2", "NTASKS": "5", "TASKS_PER_NODE": "3,2", "CPUS_PER_TASK": "1",
        "JOB_CPUS_PER_NODE": "4(x2)", "JOB_NODELIST": "n[2-3]", "MEM_PER_NODE": "2048", "CLUSTER_NAME": "hpc",
        "SUBMIT_DIR": "/home/ana", "SUBMIT_HOST": "n1", "JOB_USER": "ana", "JOB_UID": "1001",
    }.items()  # fmt: skip
    assert "SLURM_ARRAY_TASK_ID" not in told
    in_array = slurm_variables(allocation(6, array=ArrayRange(2, 9, 4)), "n2", "hpc")
    assert [in_array[f"SLURM_ARRAY_TASK_{name}"] for name in ("ID", "MIN", "MAX", "COUNT", "STEP")] == list("62624")
    assert slurm_variables(allocation(script=None), "n2", "hpc") == {}


@pytest.mark.parametrize("folder", ["/proc", "/run/x", "/home/a b", "/home/../etc", "home"])
def test_only_plain_folders_of_the_host_can_be_writable(folder: str) -> None:
    with pytest.raises(InvalidConfig, match=r"host\.writable"):
        HostSection(writable=(folder,))
    HostSection(writable=("/home", "/scratch/", "/tmp"))


def test_copied_modules_stay_until_newer_ones_are_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public_programs, "OWN_IN_JOBS", ("/",))  # so that modules are copied
    own = tmp_path / "node"
    own.mkdir()
    (own / "tool.py").write_text("one")
    folder_of = public_programs._folder_of
    monkeypatch.setattr(public_programs, "_folder_of", lambda name: own if name == "node" else folder_of(name))
    monkeypatch.setattr(public_programs, "OWN", ("node",))
    monkeypatch.setattr(public_programs, "NEEDED", ("click",))

    def copies() -> list[str]:
        write(tmp_path / "bin", tmp_path / "modules")
        folders = sorted((tmp_path / "modules").iterdir(), key=lambda each: each.stat().st_mtime_ns)
        assert str(folders[-1]) in (tmp_path / "bin" / "sbatch").read_text()
        return [(each / "node" / "tool.py").read_text() for each in folders]

    assert copies() == copies() == ["one"]
    (own / "tool.py").write_text("two")
    assert copies() == ["one", "two"]
    (own / "tool.py").write_text("three")
    assert copies() == ["two", "three"]


def test_what_an_agent_compiled_is_for_every_account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "often").mkdir()
    (tmp_path / "often" / "tool.py").write_text("")
    monkeypatch.setattr(public_programs, "CALLED_OFTEN", {"node": (tmp_path / "often",)})
    umask = os.umask(0o077)  # an agent's
    try:
        write(tmp_path / "bin", tmp_path / "modules")
    finally:
        os.umask(umask)
    (compiled,) = (tmp_path / "often" / "__pycache__").iterdir()
    assert [each.stat().st_mode & 0o777 for each in (compiled.parent, compiled)] == [0o755, 0o644]


def test_programs_are_for_every_account(tmp_path: Path) -> None:
    write(tmp_path / "bin", tmp_path / "modules")
    for name in PROGRAMS:
        first, *_ = (tmp_path / "bin" / name).read_text().splitlines()
        assert is_public(first.removeprefix("#!").split()[0])
        assert (tmp_path / "bin" / name).stat().st_mode & 0o777 == 0o755
