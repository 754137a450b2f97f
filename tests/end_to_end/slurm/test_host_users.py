"""Scripts of host users run in a real lab as those users, in their directories, and never as another user.

The tests use two temporary accounts. One account tries to access the other's files and jobs.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.command_line import eventually
from tests.end_to_end.slurm.accounts import SMALL, User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def test_script_runs_as_submitter_in_submit_directory(ana: User) -> None:
    ana.write(
        "job.sh", "#!/bin/bash\n#SBATCH -J fit\nid -un; pwd; echo $SLURM_JOB_ID $SLURM_JOB_NAME $1; umask; echo e >&2"
    )
    submitted = ana("submit", *SMALL, "job.sh", "a b")
    job = submitted.out.strip()
    ana.fofoca.ok("wait", job)
    output = ana.home / f"slurm-{job}.out"
    assert output.read_text() == f"{ana.name}\n{ana.home}\n{job} fit a b\n0022\ne\n"
    assert (output.owner(), output.group()) == (ana.name, ana.name)
    assert ana.fofoca.ok("logs", job).out == output.read_text()
    assert ana("job", job, "--json").json["owner"] == ana.name


def test_output_files_follow_options_and_are_written_while_job_runs(ana: User) -> None:
    (ana.home / "o").write_text("before\n")
    shutil.chown(ana.home / "o", ana.name)
    ana.write("in", "input\n")
    ana.write("job.sh", "#!/bin/sh\ncat; echo err >&2; while [ ! -e go ]; do sleep 0.05; done\n")
    job = ana("submit", *SMALL, "-o", "o", "-e", "%x.e", "--input", "in", "--open-mode", "append", "job.sh").out.strip()
    eventually("it is written at once", lambda: (ana.home / "o").read_text() == "before\ninput\n")
    ana.write("go", "")
    ana.fofoca.ok("wait", job)
    assert (ana.home / "job.sh.e").read_text() == "err\n"


def test_script_in_a_work_directory_needs_no_writable_directory(ana: User) -> None:
    ana.write("job.sh", "#!/bin/sh\n#SBATCH --output=logs/out\necho hi | tee made\n")
    steps = '[jobs.a]\nscript = "job.sh"\n[jobs.b]\nneeds = "a"\ncommand = "cp logs/out seen"\n'
    (ana.home / "project").mkdir()
    shutil.chown(ana.home / "project", ana.name)
    ana.write("project/flow.toml", steps)
    done = ana.shell(f"cd project && mv ../job.sh . && fofoca submit {' '.join(SMALL)} --sync --wait --file flow.toml")
    assert done.code == 0, done.err
    assert [(ana.home / "project" / name).read_text() for name in ("logs/out", "seen")] == ["hi\n"] * 2
    assert ana("logs", done.out.split()[0]).out == "hi\n"
    job = ana("submit", *SMALL, "--artifact", "made", "--chdir", "/usr", "-o", "out", "project/job.sh").out.strip()
    ana.fofoca.ok("wait", job)
    logs = ana("logs", job)
    assert "hi\n" in logs.out
    assert "/usr/out" in logs.out + logs.err


def test_gang_runs_script_once(ana: User) -> None:
    ran = ana.run('echo "$SLURM_JOB_NODELIST $SLURM_NNODES"', "--nodes", "2")
    assert ran.code == 0
    assert re.fullmatch(r"\[0\] n\[[1-3][,-][1-3]\] 2\n", ran.out)


@pytest.mark.skipif(shutil.which("gcc") is None, reason="its launcher has to run in any image")
def test_other_image_has_same_user_and_home_directory(ana: User) -> None:
    ana.write("job.sh", "#!/bin/sh\nid -u; echo new > made; ls /usr/bin/python3")
    job = ana("submit", *SMALL, "--image", "busybox", "job.sh").out.strip()
    ana.fofoca("wait", job)
    assert (ana.home / f"slurm-{job}.out").read_text().startswith(f"{ana.uid}\n")
    assert (ana.home / "made").owner() == ana.name


def test_commands_inside_job_run_as_its_user(ana: User) -> None:
    ana.write("job.sh", "#!/bin/sh\nfofoca jobs --json > seen; sleep 600")
    job = ana("submit", *SMALL, "--output", "x", "job.sh").out.strip()
    eventually("it asks its node's agent", lambda: (ana.home / "seen").exists() and (ana.home / "seen").read_text())
    assert {row["owner"] for row in eventually("all", lambda: ana("jobs", "--json").json)} == {ana.name}
    assert ana("exec", job, "--", "sh", "-c", "id -u; id -G; pwd").out.split() == [str(ana.uid)] * 2 + [str(ana.home)]
    assert "seccomp" not in (ana.home / "x").read_text() + ana("logs", job, "--stderr").out
    ana.write("sent", "text")
    assert ana("cp", "sent", f"{job}:{ana.home}/arrived").code == 0
    assert (ana.home / "arrived").owner() == ana.name
    refused = ana("cp", "sent", f"{job}:/etc/arrived")
    assert refused.code != 0
    ana.fofoca.ok("cancel", job)


# --- Access control


def test_output_file_is_limited_to_users_permissions(ana: User, ben: User) -> None:
    secret = ben.write("secret", "ben's", 0o600)
    (ana.home / "link").symlink_to(secret)
    for path in ("/etc/cron.d/fofoca-test", str(secret), "link"):
        ran = ana.run("echo never", "--output", path)
        assert ran.code == 1
        assert f"can't write the output file {path if path.startswith('/') else ana.home / path}: " in ran.err
    assert secret.read_text() == "ben's"
    assert not Path("/etc/cron.d/fofoca-test").exists()


def test_script_does_not_run_in_other_users_directory(ana: User, ben: User) -> None:
    ran = ana.run("pwd; ls", "--chdir", str(ben.home), "--output", "/dev/null")
    assert ran.code == 1
    assert f"cannot change to {ben.home}: Permission denied." in ran.out


def test_lab_admin_rights_require_read_access_to_key(ana: User) -> None:
    """A command that root runs gets a token, unless root runs it as another user."""
    assert "FOFOCA_TOKEN=fof1" in ana.fofoca("lab", "exec", "n1", "--", "env").out
    assert "FOFOCA_TOKEN" not in ana.fofoca("lab", "exec", "n1", "--", "runuser", "-u", ana.name, "--", "env").out
    assert ana("cordon", "n2").code != 0
    assert "key" in ana("token", "create", "ana", "--role", "admin").err
    for command in ("cordon", "uncordon"):
        ana.fofoca.ok("lab", "exec", "n1", "--", "fofoca", command, "n2")


def test_environment_variables_do_not_change_script_user(ana: User, ben: User) -> None:
    """A library in LD_PRELOAD is loaded only by processes that run as the user."""
    source = "#include <stdio.h>\n#include <unistd.h>\n__attribute__((constructor)) static void who(void)"
    ana.write(
        "who.c", f'{source} {{ FILE *f = fopen("{ana.home}/who", "a"); if (f) fprintf(f, "%d\\n", getuid()); }}\n'
    )
    subprocess.run(["cc", "-shared", "-fPIC", "-o", ana.home / "who.so", ana.home / "who.c"], check=True)
    (ana.home / "who.so").chmod(0o755)
    variables = {"LD_PRELOAD": ana.home / "who.so", "USER": ben.name, "HOME": ben.home, "SUDO_UID": ben.uid}
    options = [word for name, value in variables.items() for word in ("--env", f"{name}={value}")]
    output = ana.run("id -u; cat $HOME/secret", *options).out
    assert output.startswith(f"{ana.uid}\n")
    assert "ben's" not in output
    assert set((ana.home / "who").read_text().split()) == {str(ana.uid)}


def test_setuid_programs_grant_no_privileges_in_the_sandbox(ana: User, ben: User) -> None:
    for owner in (ben.name, "root"):
        program = ana.home / f"as-{owner}"
        shutil.copy("/usr/bin/id", program)
        shutil.chown(program, owner)
        program.chmod(0o4755)
        assert ana.run(f"./{program.name} -u", "--sandbox").out == f"{ana.uid}\n"


def test_user_cannot_access_other_users_jobs(ana: User, ben: User) -> None:
    job = ben("submit", *SMALL, "--image", "host", "--", "sleep", "600").out.strip()
    eventually("it runs", lambda: ben.fofoca.task(int(job))["state"] == "running")
    for words in (
        ["job", job],
        ["cancel", job],
        ["logs", job],
        ["exec", job, "--", "id"],
        ["cp", f"{job}:/etc/hosts", "x"],
    ):
        refused = ana(*words)
        assert refused.code != 0
        assert f"Job {job} not found" in refused.err
    assert ben("cancel", job).code == 0


def test_token_cannot_submit_host_script(ana: User) -> None:
    script = ana.write("job.sh", "#!/bin/sh\nid\n")
    token = ana.fofoca.ok("token", "create", "visitor").out.strip()
    refused = ana.fofoca("lab", "exec", "n1", "--", "env", f"FOFOCA_TOKEN={token}", "fofoca", "submit", str(script))
    assert refused.code == 2
    assert f"Cannot run {script} without an image." in refused.err


def test_command_reads_and_writes_the_current_directory(ana: User, tmp_path: Path, monkeypatch) -> None:
    command = ("run", *SMALL, "bash", "-c", "echo $(id -u) $(cat input) > output")
    ana.write("input", "account")
    assert ana(*command).code == 0
    assert (ana.home / "output").read_text() == f"{ana.uid} account\n"
    monkeypatch.chdir(tmp_path)
    Path("input").write_text("owner")
    ana.fofoca.ok("run", "--image", "host", "--sync", *command[1:])
    assert Path("output").read_text() == "65534 owner\n"


def test_lab_owner_runs_host_script_as_nobody_with_uploads(ana: User, tmp_path: Path) -> None:
    script = ana.write("owner.sh", "#!/bin/bash\necho $(id -u) $(cat data) > out\n")
    (tmp_path / "data").write_text("input")
    job = ana.fofoca.submit(*SMALL, "--upload", tmp_path / "data", "--artifact", "out", script)
    ana.fofoca.ok("wait", job)
    ana.fofoca.ok("download", job, tmp_path)
    assert (tmp_path / "out").read_text() == "65534 input\n"


@pytest.mark.parametrize("profile", [(), ("--sandbox",)], ids=["login", "sandbox"])
def test_host_files_are_read_only_and_host_network_is_visible(ana: User, profile: tuple[str, ...]) -> None:
    tries = "touch /usr/x /sys/x /x 2>/dev/null || echo no"
    script_text = f"hostname; stat -c '%U %a' /etc/passwd /usr/bin/env; ls /sys/class/net; {tries}"
    node, *rest = ana.run(script_text, *profile).out.splitlines()
    assert node in ("n1", "n2", "n3")
    assert rest == ["root 644", "root 755", "br0", "fofoca-hidden", "lo", "up0", "no"]
    assert ana.run("ls /sys/class/net", "--network", "bridge", *profile).out == "eth0\nlo\n"


def test_me_is_the_user_of_the_token(ana: User, ben: User) -> None:
    ben.write("job.sh", "#!/bin/sh\ntrue\n")
    job = ben.shell("sbatch --parsable --hold job.sh").out.strip()
    try:
        token = ana.fofoca.ok("token", "create", ben.name).out.split()[0]
        as_ben = ("lab", "exec", "n1", "--", "env", f"FOFOCA_TOKEN={token}", f"{ana.commands}/squeue")
        assert job in ana.fofoca.ok(*as_ben, "--me", "-h", "-o", "%i").out.split()
        assert job not in ana.shell("squeue --me -h -o %i").out.split()
    finally:
        ben("cancel", job)
