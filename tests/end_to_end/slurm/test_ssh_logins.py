"""With pam_fofoca.so, a user can log in only to a node that runs one of their jobs, and the session joins that job."""

import shlex
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from node.containers.runtime import compiler, programs
from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import User, enter_node

SSHD = Path("/usr/sbin/sshd")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.lxc,
    pytest.mark.skipif(not SSHD.exists(), reason="needs openssh-server; run `tools/prepare-host test`"),
]
Login = Callable[..., list[str]]


@pytest.fixture
def ssh(ana: User, tmp_path: Path) -> Iterator[Login]:
    """Return a function for the command that logs in to n1, whose sshd runs on pipes with a private /etc/pam.d."""
    module = compiler.ensure_compiled(programs.PAM_MODULE, tmp_path, Path.exists)
    line = f"required {module} socket=/run/fofoca-lab-{ana.fofoca.lab}.users/n1/ssh.sock"
    (tmp_path / "pam.d").mkdir()
    rules = (f"{kind} required pam_permit.so" for kind in ("auth", "account", "session"))
    (tmp_path / "pam.d/sshd").write_text("\n".join((*rules, f"account {line}", f"session {line}", "")))
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    public = Path(f"{key}.pub").read_text().strip()
    (tmp_path / "sshd_config").write_text(
        f"HostKey {key}\nUsePAM yes\nAuthorizedKeysCommand /bin/echo {public}\nAuthorizedKeysCommandUser nobody\n"
    )
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    server = f"mount --bind {tmp_path}/pam.d /etc/pam.d && exec {SSHD} -i -f {tmp_path}/sshd_config"
    options = (
        f"ProxyCommand={shlex.join([*enter_node(ana), 'unshare', '-m', 'sh', '-c', server])}",
        *("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "BatchMode=yes"),
    )
    client = ["ssh", "-F", "none", "-i", str(key), *(f"-o{option}" for option in options)]
    yield lambda user, command, *more: [*client, *more, f"{user}@n1", command]
    ana.shell("scancel --me")


def run(command: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=120, check=False)


def start_job(user: User, *options: str) -> str:
    user.write("hold.sh", "#!/bin/sh\necho $SLURM_JOB_ID >/tmp/mine; echo began; exec sleep 600\n")
    job = user("submit", "--cpu=100m", "--memory=100M", "--constraint=node=n1", *options, "hold.sh").out.strip()
    eventually("it runs", lambda: "began" in user.fofoca("logs", job).out)
    eventually("the node knows", lambda: user.fofoca.ok("job", job, "--json").json["state"] == "running")
    return job


def test_only_root_and_users_with_a_running_job_can_log_in(ssh: Login, ana: User, ben: User) -> None:
    job = start_job(ana)
    for name in ("root", ana.name):
        assert (result := run(ssh(name, "true"))).returncode == 0, result
    assert "you have no running job on this node" in run(ssh(ben.name, "true")).stderr
    ana.fofoca.ok("pause", job)
    eventually("a frozen job admits nobody", lambda: run(ssh(ana.name, "true")).returncode == 255)


def test_session_shares_the_files_and_processes_of_the_newest_job(ssh: Login, ana: User) -> None:
    start_job(ana)
    job = start_job(ana)
    script = "echo $SLURM_JOB_ID $(cat /tmp/mine) $(cat /proc/[0-9]*/comm | grep -c sleep) $(tty | cut -c-8)"
    assert run(ssh(ana.name, script, "-tt")).stdout.split() == [job, job, "1", "/dev/pts"]


@pytest.mark.parametrize("profile", [(), ("--sandbox",)], ids=["login", "sandbox"])
def test_session_has_the_jobs_limits_and_ends_with_it(ssh: Login, ana: User, profile: tuple[str, ...]) -> None:
    job = start_job(ana, *profile)
    script = "setsid sleep 601 >/dev/null 2>&1 & echo in; sleep 600"
    with subprocess.Popen(ssh(ana.name, script), stdout=subprocess.PIPE, stdin=subprocess.DEVNULL) as session:
        try:
            assert session.stdout is not None
            assert session.stdout.readline() == b"in\n"
            assert run(ssh(ana.name, "head -c 300M /dev/zero | tail -n1 >/dev/null")).returncode != 0
            ana("cancel", job)
            assert session.wait(60) != 0
        finally:
            session.kill()
    eventually("no process is left", lambda: run(["pgrep", "-u", ana.name, "sleep"]).returncode == 1)
