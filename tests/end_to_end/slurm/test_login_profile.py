"""A job with the login profile can do what its account can do in a login shell, and no more."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import SMALL, User, enter_node

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

PROFILE = "echo $FOFOCA_ISOLATION $(grep NoNewPrivs /proc/self/status)"
LOGIN = "login NoNewPrivs: 0\n"
SANDBOX = "sandbox NoNewPrivs: 1\n"


def on_node(user: User, line: str) -> str:
    """Run a command as root in the mount namespace of n1's agent."""
    return subprocess.check_output([*enter_node(user), "sh", "-ec", line], text=True)


def test_everyday_commands_give_the_same_results_as_in_a_login_shell(ana: User, ben: User) -> None:
    site = ana.home / "site"
    subprocess.run(["usermod", "--append", "--groups", "users", ana.name], check=True)
    try:
        subprocess.run([Path(__file__).with_name("everyday.sh"), "prepare", site, "users"], check=True)
        command = f"{site}/everyday.sh run {site}"
        limits = "ulimit -St 500; ulimit -Sf 4000000; ulimit -Sn 3000"
        expected = ana.shell(f"{limits}; {command}").out
        eventually("the group is known", lambda: "users" in ana.run("id -Gn", "--constraint", "node=n1").out)
        assert ana.shell(f"{limits}; sbatch --wait --mem=600M -w n1 -o everyday.out --wrap '{command}'").code == 0
    finally:
        subprocess.run(["gpasswd", "--delete", ana.name, "users"], check=True, capture_output=True)
    assert expected.count("\nexit code 0\n") >= 50
    assert (ana.home / "everyday.out").read_text() == expected


def test_job_cannot_see_the_agents_data_or_leave_its_cgroup(ana: User) -> None:
    script = f"""
        ls -A /var/lib/fofoca-lab-{ana.fofoca.lab}/$FOFOCA_NODE /run/.host/user 2>/dev/null | grep -Ev ':|^(programs)?$'
        find /sys/fs/cgroup -type f -writable
        cat /proc/1/environ /run/job/session 2>&1 | grep -c 'Permission denied'
        grep -c 'Cap\\(Prm\\|Eff\\):.0*$' /proc/self/status
    """
    assert ana.run(script).out == "2\n2\n"


def test_setup_prints_nothing_in_the_jobs_output(ana: User) -> None:
    assert ana.shell("sbatch -W -o quiet.txt --wrap true >/dev/null; cat quiet.txt").out == ""


def test_job_can_read_the_copied_modules(ana: User) -> None:
    """The commands import a copy in the data directory if only root can read the installation."""
    copy = Path(f"/var/lib/fofoca-lab-{ana.fofoca.lab}/n1/programs/copy")
    on_node(ana, f"umask 022; mkdir -p {copy}; chmod 755 {copy.parent}; echo module >{copy}/file")
    assert ana.run(f"cat {copy}/file", "--constraint", "node=n1").out == "module\n"


def test_tmp_is_private(ana: User) -> None:
    name = f"/tmp/{ana.name}-private"
    assert ana.run(f"ls -A /tmp /dev/shm | grep -c .; touch {name}").out == "2\n"
    assert not Path(name).exists()


def test_job_receives_later_mounts_and_leaves_the_hosts_as_they_are(ana: User) -> None:
    """LXC can stop the propagation of all mounts in the namespace that starts a container."""
    table = "cut -d' ' -f5- /proc/self/mountinfo | grep -v /var/lib/fofoca-lab"
    later = ana.home / "later"
    later.mkdir()
    before = on_node(ana, table)
    ana.write("wait.sh", f"#!/bin/sh\necho began; until cat {later}/file 2>/dev/null; do sleep 0.1; done")
    job = ana("submit", *SMALL, "--constraint", "node=n1", "wait.sh").out.strip()
    eventually("it runs", lambda: "began" in ana.fofoca("logs", job).out)
    assert "shared:" in before
    assert on_node(ana, table) == before
    on_node(ana, f"mount -t tmpfs later {later}; echo mounted >{later}/file")
    try:
        ana.fofoca.ok("wait", job)
    finally:
        on_node(ana, f"umount {later}")
    assert ana.fofoca.ok("logs", job).out == "began\nmounted\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", LOGIN),
        ("--network bridge", LOGIN),
        ("--root-size 16M", LOGIN),
        ("--sandbox", SANDBOX),
        ("--tmpfs /tmp:16M", SANDBOX),
        ("--network bridge --hostname chosen", SANDBOX),
        ("--cap-drop chown", SANDBOX),
    ],
)
def test_options_that_change_the_setup_select_the_sandbox(ana: User, options: str, expected: str) -> None:
    assert ana.run(PROFILE, *options.split()).out == expected


def test_administrators_token_gets_the_sandbox(ana: User) -> None:
    assert ana.fofoca.ok("run", "--quiet", *SMALL, "--image", "host", "--", "sh", "-c", PROFILE).out == SANDBOX


def test_partition_can_require_the_sandbox(ana: User) -> None:
    ana.fofoca.ok("settings", "set", "partition/guests", "sandbox=true")
    try:
        assert ana.run(PROFILE, "--partition", "guests").out == SANDBOX
    finally:
        ana.fofoca.ok("settings", "remove", "partition/guests")


def test_array_elements_share_containers_without_sharing_files(ana: User) -> None:
    script = 'ls -A /tmp; touch /tmp/left; echo $FOFOCA_ISOLATION $(stat -c %w /run/job | tr -d " ")'
    submitted = ana.shell(f"sbatch --wait --mem=50M -w n1 -a 1-30 --open-mode=append -o array.out --wrap '{script}'")
    assert submitted.code == 0, submitted
    lines = (ana.home / "array.out").read_text().splitlines()
    assert [line.split()[0] for line in lines] == ["login"] * 30
    assert len(set(lines)) < 15


def test_mounts_on_the_host_do_not_end_the_reuse_of_a_container(ana: User) -> None:
    """The setup of every container mounts on the host, so the containers of one array would replace each other."""
    script = (
        "stat -c %w /run/job; touch started$SLURM_ARRAY_TASK_ID; until rm proceed 2>/dev/null; do sleep 0.05; done; "
        "touch ended$SLURM_ARRAY_TASK_ID"
    )
    ana.shell(f"sbatch --mem=50M -w n1 -a 1-6%1 --open-mode=append -o created.out --wrap '{script}'")
    for index in range(1, 7):
        eventually("the element runs", (ana.home / f"started{index}").exists)
        on_node(ana, f"mount -t tmpfs tmpfs /mnt; umount /mnt; touch {ana.home}/proceed")
    eventually("the last element ends", (ana.home / "ended6").exists)
    assert len(set((ana.home / "created.out").read_text().splitlines())) <= 3


@pytest.mark.skipif(not shutil.which("bindfs") or not os.path.exists("/dev/fuse"), reason="needs bindfs and FUSE")
def test_fuse_mount_ends_with_its_array_element(ana: User) -> None:
    """Only n1 gets a /dev/fuse with the usual mode, because the machine's may be restricted to root."""
    device = f"/var/lib/fofoca-lab-{ana.fofoca.lab}/fuse"
    on_node(ana, f"mknod -m 666 {device} c 10 229; mount --bind {device} /dev/fuse")
    script = "ls mounted; bindfs --no-allow-other source mounted && cat mounted/file"
    submit = f"sbatch --wait --mem=50M -w n1 -a 1-6%1 --open-mode=append -o fuse.out --wrap '{script}'"
    try:
        assert ana.shell(f"mkdir source mounted; echo read >source/file; {submit}").code == 0
    finally:
        on_node(ana, f"umount -l /dev/fuse; rm {device}")
    assert (ana.home / "fuse.out").read_text() == "read\n" * 6


def test_steps_on_all_nodes_have_the_profile_and_a_terminal(ana: User) -> None:
    assert ana.shell(f"srun --quiet -N2 --mem=50M sh -c '{PROFILE}'").out == LOGIN * 2
    ana.write("tty.sh", "#!/bin/sh\ntest -O $(tty) && echo own >/dev/tty\n", 0o755)
    assert "own" in ana.shell("script -qec 'srun --quiet --mem=50M --pty ./tty.sh' /dev/null").out


def test_steps_have_the_address_and_umask_of_srun(ana: User) -> None:
    step = "sh -c 'echo $SLURM_UMASK $SLURM_LAUNCH_NODE_IPADDR $SLURM_SRUN_COMM_HOST $SLURM_SRUN_COMM_PORT'"
    ana.write("steps.sh", f"#!/bin/sh\numask 027; srun -N1 -n1 {step}; srun -N2 {step}; hostname -I\n")
    assert ana.shell("sbatch --wait -N2 --mem=100M -o steps.out steps.sh").code == 0
    alone, first, second, addresses = (ana.home / "steps.out").read_text().splitlines()
    assert alone == "0027 127.0.0.1 127.0.0.1 0"
    assert first == second
    assert first.split()[1] in addresses.split()


def test_commands_and_jobs_use_the_same_cluster_name(ana: User) -> None:
    job = ana.shell("sbatch --parsable --wait --mem=50M -o name.out --wrap 'echo $SLURM_CLUSTER_NAME'").out.strip()
    names = f"cat name.out; sacct -nXP -o cluster -j {job}; sacctmgr -nP show cluster format=cluster"
    assert ana.shell(names).out == "lab\n" * 3


def test_copy_into_a_project_directory_keeps_its_group(ana: User) -> None:
    job = ana.shell("mkdir -p tree/sub; mkdir -m 2770 team; sbatch --parsable --mem=50M --wrap 'sleep 600'").out.strip()
    eventually("it is copied", lambda: ana("cp", "tree", f"{job}:{ana.home}/team").code == 0)
    ana.fofoca.ok("cancel", job)
    assert ana.shell("find team -type d -perm -2000 | wc -l").out == "3\n"


def test_sacct_and_squeue_accept_thousands_of_ids(ana: User) -> None:
    job = ana.shell("sbatch --parsable --hold --mem=50M -o /dev/null --wrap true").out.strip()
    ids = f"$(seq -s, 900001 1000 15000001),{job}"  # about as many as fit in one argument
    assert ana.shell(f"sacct -nXP -o jobid -j {ids}; squeue -h -o %i -j {ids}").out == f"{job}\n" * 2
    ana.fofoca.ok("cancel", job)


def test_element_whose_counterpart_failed_can_never_start(ana: User) -> None:
    submit = "sbatch --parsable -a 0-1 --mem=50M -o /dev/null"
    first = ana.shell(f"{submit} --wrap 'exit $SLURM_ARRAY_TASK_ID'").out.strip()
    second = ana.shell(f"{submit} -d aftercorr:{first} --wrap true").out.strip()
    reasons = f"squeue -h -r -j {second} -o '%K %r'"
    eventually("it is reported", lambda: ana.shell(reasons).out == "1 DependencyNeverSatisfied\n")
    ana.fofoca.ok("cancel", second)
