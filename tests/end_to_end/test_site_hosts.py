"""Jobs run on a node with the accounts and mounts of a real site.

The accounts and mounts exist only in the mount namespace of one lab node. A FUSE mount without a server stands for a
file server that has stopped responding.
"""

import json
import os
import shlex
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

NAME = "Ana.Silva@research.department.corp.example"
UID = 1_234_601_105
GID = 1_234_600_513
GROUPS = range(1_234_610_000, 1_234_610_000 + 7 * 1000, 7)
HOME = f"/home/{NAME}"
SMALL = "--quiet --cpu 100m --memory 64M"
SET_UP = f"""
mount -t tmpfs -o mode=755 home /home
mkdir -m 700 {HOME} /home/project && chown {UID}:{GID} {HOME}
chown 0:{GROUPS[-1]} /home/project && chmod 770 /home/project
mkdir /home/etc /home/work && cp /etc/hosts /home/etc
echo '{NAME}:x:{UID}:{GID}::{HOME}:/bin/bash' | cat /etc/passwd - >/home/etc/passwd
echo 'domain users:x:{GID}:' | cat /etc/group - >/home/etc/group
for gid in {" ".join(map(str, GROUPS))}; do echo "g$gid:x:$gid:{NAME}"; done >>/home/etc/group
mount -t overlay -o lowerdir=/etc,upperdir=/home/etc,workdir=/home/work etc /etc && rm -f /etc/hostname
"""


class Node:
    def __init__(self, lab):
        self.lab = lab
        record = json.loads(Path(f"/run/fofoca-lab-{lab.lab}/lab.json").read_text())["nodes"][0]
        self._enter = ("lab", "exec", "n1", "--", "nsenter", "-t", record["keeper_pid"], "-m", "-p", "--")

    def as_root(self, line):
        return self.lab.ok(*self._enter, "sh", "-ec", line).out

    def as_user(self, line):
        user = ("setpriv", f"--reuid={UID}", f"--regid={GID}", "--init-groups", "env", f"HOME={HOME}")
        return self.lab(*self._enter, *user, "sh", "-ec", f"cd; {line}")

    def run(self, script, options=""):
        """Run a batch script as the user, and return its output."""
        text = shlex.quote(f"#!/bin/sh -e\n{script}")
        ran = self.as_user(f"echo {text} >job.sh; fofoca run {SMALL} {options} job.sh")
        assert ran.code == 0, ran
        return ran.out


@pytest.fixture(scope="module", params=["login", "sandbox"])
def node(request):
    lab = CommandLine(f"tsh{os.getpid() % 100_000}")
    try:
        lab.ok("lab", "up", "--nodes", 1)
        eventually("users have programs", Path(f"/run/fofoca-lab-{lab.lab}.users/n1/bin/srun").exists)
        node = Node(lab)
        node.as_root(SET_UP)
        node.profile = request.param
        if node.profile == "sandbox":
            lab.ok("settings", "set", "partition/all", "default=true", "sandbox=true")
        yield node
        node.as_root("umount -l /etc /home")
    finally:
        lab("lab", "down")


def test_directory_account_has_its_name_and_all_its_groups(node):
    assert node.run("id -un; id -u; id -G | wc -w; touch /home/project/file").split() == [
        NAME,
        str(UID),
        str(len(GROUPS) + 1),
    ]


def test_jobs_that_a_job_submits_inherit_its_profile(node):
    node.lab.ok("settings", "set", "partition/open", "open=true")
    try:
        submit = "sbatch --wait -p open --mem=50M -o child.out --wrap 'echo $FOFOCA_ISOLATION'"
        assert node.run(f"{submit} >/dev/null; cat child.out") == f"{node.profile}\n"
    finally:
        node.lab.ok("settings", "remove", "partition/open")


def test_script_fails_if_its_direct_output_does_not_fit(node):
    def restart_with(text):
        config.write_text(text)
        node.lab.ok("lab", "kill", "n1")
        node.lab.ok("lab", "start", "n1")

    config = Path(f"/run/fofoca-lab-{node.lab.lab}/n1.toml")
    original = config.read_text()
    sbatch = f"/run/fofoca-lab-{node.lab.lab}.users/n1/bin/sbatch"
    submit = f"{sbatch} --wait --mem=50M -o /home/small/out --wrap 'head -c 50000 /dev/zero'"
    node.as_root("mkdir /home/small; mount -t tmpfs -o size=4k fofoca-small /home/small")
    try:
        if node.profile == "sandbox":
            assert node.as_user(submit).code == 0
            restart_with(original.replace("[host]\n", "[host]\ndirect_output = true\n"))
        assert node.as_user(submit).code == 1
        assert node.as_user(submit.replace("50000", "50")).code == 0
        assert node.run("echo logged") == "logged\n"
    finally:
        node.as_root("umount -l /home/small")
        if config.read_text() != original:
            restart_with(original)


def test_directory_account_has_its_name_in_an_image(node):
    assert node.run("whoami; id -gn", "--image busybox") == f"{NAME}\ndomain users\n"


def test_directory_account_uses_uploads_artifacts_and_secrets(node):
    assert node.as_user("echo in >input; echo hidden | fofoca secret create word -").code == 0
    options = "--upload input --artifact output --secret word=stored:word"
    assert node.run("cat input /run/secrets/word >output; cat output; stat -c %u output", options).split() == [
        "in",
        "hidden",
        str(UID),
    ]


def test_directory_account_shares_a_volume_with_its_other_containers(node):
    node.run("umask 077; echo script >/data/file", "--image busybox --volume data:/data")
    ran = node.as_user(f"fofoca run {SMALL} --image busybox --volume data:/data -- sh -c 'echo root >>/data/file'")
    assert ran.code == 0, ran
    assert node.run("cat /data/file", "--image busybox --volume data:/data") == "script\nroot\n"


@pytest.mark.skipif(not os.path.exists("/dev/fuse"), reason="the kernel has no FUSE")
def test_hanging_mount_affects_only_the_jobs_that_use_it(node):
    node.as_user("printf '#!/bin/sh\\necho reading; ls /home/share' >read.sh")
    waiting, refused = (
        int(node.as_user(f"fofoca submit --hold --cpu 100m --memory 64M --output {output} read.sh").out)
        for output in ("read.out", "/mnt/out")
    )
    options = "rootmode=40000,user_id=0,group_id=0,allow_other"
    node.as_root(f"""
        mkdir /home/share; exec 7<>/dev/fuse 8<>/dev/fuse
        mount -i -c -t fuse -o fd=7,{options} hang /mnt; mount -i -c -t fuse -o fd=8,{options} hang /home/share
        sleep 600 >/dev/null 2>&1 & echo $! >/home/server""")
    try:
        assert node.run("echo unaffected") == "unaffected\n"
        node.lab.ok("release", waiting, refused)
        eventually("it reads", lambda: "reading" in node.lab("logs", waiting).out)
        if node.profile == "sandbox":
            eventually("it has a reason", lambda: "/mnt: it has not responded" in node.lab.ok("explain", refused).out)
        else:
            eventually("it waits for the server", lambda: node.lab.job(refused)["state"] == "running")
        node.lab.ok("cancel", waiting, refused)
        eventually(
            "it is cancelled", lambda: {node.lab.job(job)["state"] for job in (waiting, refused)} == {"cancelled"}
        )
    finally:
        node.as_root("kill $(cat /home/server)")
    error = "denied" if node.profile == "sandbox" else "not connected"
    assert node.run(f"echo stale; ls /mnt 2>&1 | grep -o '{error}'") == f"stale\n{error}\n"
    node.as_root("umount -l -c /mnt /home/share")


def test_running_job_receives_a_later_mount_in_a_home_directory(node):
    """An automounter mounts a home directory when a running job first uses it."""
    node.as_root("mount --make-shared /home; mkdir /home/later")
    node.as_user("printf '#!/bin/sh\\necho began; until cat /home/later/file 2>/dev/null; do sleep 0.1; done' >wait.sh")
    job = int(node.as_user("fofoca submit --cpu 100m --memory 64M wait.sh").out)
    eventually("it runs", lambda: "began" in node.lab("logs", job).out)
    node.as_root("mount -t tmpfs later /home/later; echo mounted >/home/later/file")
    node.lab.ok("wait", job)
    assert node.lab.ok("logs", job).out == "began\nmounted\n"
    assert node.as_root("cat /home/later/file") == "mounted\n"


def test_disk_limit_covers_work_directory_and_root_together(node):
    node.as_user("head -c 40M /dev/urandom >large")
    script = (
        "wc -c <large; head -c 9000000 /dev/zero >/tmp/one; head -c 9000000 /dev/zero 2>/dev/null >two || echo full; "
        "rm two; echo result >output"
    )
    options = "--image busybox --root-size 16M --upload large --artifact output"
    job = int(node.as_user(f"fofoca submit --cpu 100m --memory 64M {options} -- sh -ec '{script}'").out)
    assert node.lab("wait", job).code == 0, node.lab("logs", job)
    assert node.lab.ok("logs", job).out.split() == [str(40 << 20), "full"]
    assert node.as_user(f"fofoca job download {job} out >&2; cat out/output").out == "result\n"
    eventually("it is unmounted", lambda: "/work/" not in node.as_root("grep /dev/loop /proc/mounts || :"))


def test_small_uploaded_files_do_not_raise_the_disk_limit(node):
    node.as_user("mkdir many && cd many && seq 2000 | split -l1 -a4")
    run = "fofoca run --quiet --cpu 100m --memory 64M --image busybox --root-size 16M --upload many"
    assert node.as_user(f"{run} -- sh -c 'head -c 17000000 /dev/zero 2>/dev/null >a || echo full'").out == "full\n"


def test_nodes_disk_limit_covers_the_work_directory_beside_a_root_volume(node):
    config = Path(f"/run/fofoca-lab-{node.lab.lab}/n1.toml")
    config.write_text(config.read_text() + '\n[files]\nroot_bytes = "16M"\n')
    node.lab.ok("lab", "kill", "n1")
    node.lab.ok("lab", "start", "n1")
    write = "head -c 20000000 /dev/zero 2>/dev/null"
    script = f"{write} >/in-volume && echo stored; {write} >in-work || echo full; rm in-work; echo >result"
    options = "--image", "busybox", "--volume", "system:/", "--artifact", "result"
    assert node.lab.ok("run", *SMALL.split(), *options, "--", "sh", "-c", script).out == "stored\nfull\n"
