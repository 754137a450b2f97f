"""Install Fofoca on one emulated host, use it, reboot the host, and remove Fofoca again.

A boot takes minutes, so the tests share the host and run in the order of this file. The last test removes the package.
The tests with the marker `short` must also pass without the others.
"""

import json
import re
import shlex
import time
from pathlib import Path

import pytest

from tests.growing_arrays import SERVICES, growing_array
from tests.hosts.images import CHECKOUT, SYSTEM_IMAGE
from tests.hosts.machines import USER, Host
from tests.hosts.own_state import changes, mount_home
from tests.hosts.usage import deploy_web, final_states, output_of, sbatch, type_from_guide, wait_for_web

SMALL = "--image busybox --cpu 100m --memory 32M"
EVERYDAY = Path(__file__).parents[1] / "end_to_end/slurm"
MIB = 1 << 20
LIMIT_OPTIONS = (
    "--image busybox --cpu 100m --limit-cpu 200m --cpu-period 50000 --cpu-weight 300 --cores 1 --memory-nodes 0 "
    "--memory 64M --memory-soft 16M --memory-high 48M --oom-group --pids 40 --huge-pages 2MB=4M "
    "--disk-limit read=2M,write=1M"
)
LIMIT_FILES = {
    "cpu.weight": "300",
    "payload/cpu.max": "10000 50000",
    "payload/cpuset.cpus": "1",
    "payload/cpuset.mems": "0",
    "payload/memory.max": str(64 * MIB),
    "payload/memory.swap.max": "0",
    "payload/memory.low": str(16 * MIB),
    "payload/memory.high": str(48 * MIB),
    "payload/memory.oom.group": "1",
    "payload/pids.max": "40",
    "payload/hugetlb.2MB.rsvd.max": str(4 * MIB),
    "payload/io.max": f"rbps={2 * MIB} wbps={MIB} riops=max wiops=max",
}


@pytest.fixture(scope="module")
def host(boot) -> Host:
    (host,) = boot(1)
    type_from_guide(host, "apt install ./fofoca_*.deb")
    assert type_from_guide(host, "fofoca run --image busybox -- echo hello").endswith("hello\n")
    assert "Created cluster main" in type_from_guide(host, "fofoca cluster create --hosts 2")
    host.run("fofoca slurm install /usr/local/bin")
    return host


def test_bridge_label_has_the_bridge_as_prefix_and_names_an_interface_that_is_down(host: Host) -> None:
    assert re.findall(r"scope global (\S+)", host.run("ip -4 address show fofoca0")) == ["fofoca0-hidden"]
    assert host.run("ip -brief link show fofoca0-hidden").split()[:2] == ["fofoca-hidden", "DOWN"]


class Container:
    """The running container of a job with one task."""

    def __init__(self, host: Host, options: str, script: str) -> None:
        self._host = host
        self.job = host.run(f"fofoca submit {options} -- sh -c '{script}'").strip()
        procs = host.wait_until(f"grep -l . /sys/fs/cgroup/fofoca/{self.job}.*/payload/lxc/cgroup.procs")
        self.cgroup = procs.partition("/payload/")[0]
        host.wait_until(f'fofoca job {self.job} --json | grep \'"state": *"running"\'')

    def limits(self) -> dict[str, str]:
        """Return the content of each file in `LIMIT_FILES`, without the disk's number."""
        lines = self._host.run(f"cd {self.cgroup} && grep . {' '.join(LIMIT_FILES)} | sed -E 's/:[0-9]+:0 /:/'")
        return dict(line.split(":", 1) for line in lines.splitlines())

    def wait_for_line(self, file: str, pattern: str) -> None:
        self._host.wait_until(f"grep -Ex '{pattern}' {self.cgroup}/payload/{file}")


@pytest.fixture(scope="module")
def limited(host: Host) -> Container:
    """Return a busy container that has every limit of cgroup v2."""
    return Container(host, LIMIT_OPTIONS, "while :; do :; done")


@pytest.mark.short
def test_host_boots_like_a_real_one(host: Host) -> None:
    facts = "stat -f -c %T /sys/fs/cgroup; findmnt -no PROPAGATION /; aa-enabled; systemctl is-system-running"
    assert host.attempt(facts).stdout.split() == ["cgroup2fs", "shared", "Yes", "running"]
    assert "Permission denied" in host.attempt("ls /home/ana").stderr, "the server squashes root"
    assert host.run("systemctl is-enabled fofoca") == "enabled\n"


def test_default_host_passes_host_check(host: Host) -> None:
    findings = {row["name"]: row["severity"] for row in json.loads(host.run("fofoca node check --json"))}
    assert findings["test container"] == findings["locked memory"] == "ok"
    assert "error" not in findings.values()
    assert findings.pop("memory compression") == "note"  # Debian has no zram by default.
    assert list(findings.values()).count("note") <= 4


@pytest.mark.short
def test_job_is_confined_by_apparmor_and_sees_its_own_memory(host: Host) -> None:
    script = "cat /proc/self/attr/current; grep MemTotal /proc/meminfo; ulimit -l; exit 7"
    done = host.attempt(f"fofoca run --quiet {SMALL} --rlimit memlock=unlimited -- sh -c '{script}'")
    profile, memory, locked_memory = done.stdout.splitlines()
    assert (done.returncode, done.stderr) == (7, "")
    assert profile.startswith("fofoca")
    assert profile.endswith("(enforce)")
    assert memory.split() == ["MemTotal:", "32768", "kB"]
    assert locked_memory == "unlimited"


def test_job_starts_cleanly_while_lxcfs_is_stopped(host: Host) -> None:
    host.run("systemctl stop lxcfs")
    try:
        assert host.run(f"fofoca run --quiet {SMALL} -- echo hello 2>&1") == "hello\n"
    finally:
        host.run("systemctl start lxcfs")
        host.wait_until("mountpoint /var/lib/lxcfs")


def test_array_gets_its_containers_from_a_template(host: Host) -> None:
    watch = "until ls /var/lib/fofoca/ranges/*/layer; do sleep 0.3; done"
    host.run(f"systemd-run --quiet --unit template-seen --remain-after-exit sh -c '{watch}'")
    job = host.run(f"fofoca submit {SMALL} --array 1-50 -- sh -c 'echo $FOFOCA_TASK_INDEX'").strip()
    host.run(f"fofoca wait {job}")
    output = host.run(f"fofoca logs {job}")
    assert sorted(int(line.split()[-1]) for line in output.splitlines()) == list(range(1, 51))
    assert host.run("systemctl show --value -p SubState template-seen; systemctl stop template-seen") == "exited\n"


def test_memory_and_process_limits_are_enforced(host: Host) -> None:
    bomb = host.attempt(f"fofoca run {SMALL} -- dd if=/dev/zero of=/dev/null bs=64M count=1")
    assert bomb.returncode == 137
    assert "memory" in bomb.stderr
    forks = host.attempt(f"fofoca run {SMALL} --pids 8 -- sh -c 'for n in $(seq 12); do sleep 600 & done'")
    assert "can't fork" in forks.stderr


def test_meters_count_peaks_and_shared_memory_but_no_page_cache(host: Host) -> None:
    writes = "dd if=/dev/zero of=/file bs=1M count=100; dd if=/dev/zero of=/dev/shm/file bs=1M count=20"
    spike = "dd if=/dev/zero of=/dev/null bs=40M count=1"
    job = Container(host, "--image busybox --cpu 100m --memory 256M", f"{writes}; {spike}; echo ready; sleep 900").job
    try:
        host.wait_until(f"fofoca logs {job} | grep ready")
    finally:
        host.run(f"fofoca cancel {job}")
    line = host.wait_until(f"fofoca job {job} --json | grep -Eo '\"memory_peak_bytes\": *[1-9][0-9]*'")
    assert 50 * MIB < int(line.rpartition(":")[2]) < 85 * MIB


def test_growing_array_kills_no_service_with_memory_overcommit(host: Host) -> None:
    def tasks_of(job: object) -> list[dict]:
        return json.loads(host.run(f"fofoca job {job} --json"))["tasks"]

    settings = rf"memory_bytes = {400 * MIB}\nreserve_memory_bytes = 0\novercommit_memory = 2.0"
    config = "/etc/fofoca/agent.toml"
    host.run(f"cp {config} /root; grep -qx '.resources.' {config} || echo '[resources]' >>{config}")
    try:
        host.run(f"sed -i '/^.resources.$/a {settings}' {config} && systemctl restart fofoca")
        instances = []
        for name, arguments in SERVICES.items():
            host.run(f"fofoca service deploy {name} {shlex.join(arguments)}")
            instances += json.loads(host.run(f"fofoca service show {name} --json"))["instances"]
        job = host.run(f"fofoca submit {shlex.join(growing_array(4, hold_s=15))}").strip()
        host.run(f"fofoca wait {job}")
        evictions = [eviction for task in tasks_of(job) for eviction in task.get("evictions", ())]
        services = [task for instance in instances for task in tasks_of(instance["job"])]
        print(*evictions, sep="\n")
        assert [(task["state"], task["attempt"]) for task in services] == [("running", 1)] * len(SERVICES)
        assert 0 < len(evictions) <= 4
    finally:
        host.attempt(f"fofoca service rm {shlex.join(SERVICES)}")
        host.run(f"cp /root/agent.toml {config} && systemctl restart fofoca")


def test_every_cgroup_limit_is_set(limited: Container) -> None:
    assert limited.limits() == LIMIT_FILES
    limited.wait_for_line("cpu.stat", "nr_throttled [1-9].*")


def test_limits_survive_systemd_reload_while_agent_is_stopped(host: Host, limited: Container) -> None:
    """systemd then has no unit that needs the cpuset and io controllers, and tries to disable them."""
    host.run("systemctl stop fofoca && systemctl daemon-reload && systemctl daemon-reexec")
    try:
        assert limited.limits() == LIMIT_FILES
    finally:
        host.run("systemctl start fofoca")
    assert limited.limits() == LIMIT_FILES


def test_running_job_can_be_frozen_updated_and_entered(host: Host, limited: Container) -> None:
    host.run(f"fofoca job pause {limited.job}")
    limited.wait_for_line("lxc/cgroup.events", "frozen 1")
    host.run(f"fofoca job unpause {limited.job}")
    limited.wait_for_line("lxc/cgroup.events", "frozen 0")
    host.run(f"fofoca update {limited.job} --pids 50")
    limited.wait_for_line("pids.max", "50")
    assert host.run(f"fofoca exec {limited.job} -- cat /proc/self/attr/current").endswith("(enforce)\n")
    host.run(f"fofoca cancel {limited.job}")
    host.wait_until(f"test ! -e {limited.cgroup}")


@pytest.mark.short
def test_directory_user_has_same_identity_in_batch_script(host: Host) -> None:
    identity = "id -u; id -un; id -G | tr ' ' '\\n' | sort -u | wc -l; getent passwd bo@corp.example | cut -d: -f3"
    expected = f"1234601105\n{USER}\n301\n1234601106\n"
    assert host.run(identity, user=USER) == expected
    assert output_of(host, "identity", sbatch(host, "identity", "", identity)) == expected


@pytest.mark.short
def test_batch_script_keeps_the_selected_primary_group(host: Host) -> None:
    """setpriv takes the place of sg, which asks for a password because this directory hides the members of groups."""
    gid = host.run("stat -c %g /export/data/project300").strip()
    as_member = f"setpriv --reuid={USER} --regid={gid} --init-groups --reset-env"
    host.run(f"""{as_member} sh -c 'cd && sbatch --wait --mem=50M -o group.out --wrap "id -g"'""")
    assert host.run("cat /export/home/ana/group.out").strip() == gid


@pytest.mark.short
def test_batch_script_uses_nfs_and_autofs(host: Host) -> None:
    assert host.attempt("findmnt /home/bo || findmnt /projects/genome").stdout == ""
    script = "cat /home/bo/note /projects/genome/note; echo result >/data/project300/result"
    assert output_of(host, "files", sbatch(host, "files", "", script)) == "from bo\nfrom the project\n"
    assert host.run("stat -c %u /export/data/project300/result /export/home/ana/files.out") == "1234601105\n" * 2


def test_script_in_image_runs_in_its_directory_on_nfs(host: Host) -> None:
    host.run("cd /data/project300 && sbatch --wait --mem=50M --image busybox -o image.out --wrap pwd", user=USER)
    assert host.run("cat /export/data/project300/image.out") == "/data/project300\n"


def test_batch_script_has_dedicated_core_and_runs_steps(host: Host) -> None:
    job = sbatch(
        host, "steps", "--ntasks=1", "nproc; ulimit -Hl; srun printenv SLURM_STEP_ID; srun printenv SLURM_STEP_ID"
    )
    assert output_of(host, "steps", job).split() == ["1", "unlimited", "0", "1"]
    assert host.run("srun --quiet --mem=100M pwd", user=USER) == "/home/ana\n"


def test_everyday_commands_give_the_same_results_as_in_an_ssh_session(host: Host) -> None:
    host.run("mkdir /root/everyday")
    for name in ("everyday.sh", "everyday_commands.txt"):
        host.run(f"cat >/root/everyday/{name}", stdin=(EVERYDAY / name).read_bytes())
    host.run("bash /root/everyday/everyday.sh prepare /opt/site $(stat -c %g /export/data/project300)")
    command = "/opt/site/everyday.sh run /opt/site"
    expected = host.run(command, user=USER)
    assert expected.count("\nexit code 0\n") >= 40
    assert output_of(host, "everyday", sbatch(host, "everyday", "", command)) == expected


def test_array_reuses_containers_unless_an_element_leaves_a_fuse_mount(host: Host) -> None:
    created = output_of(host, "reuse", sbatch(host, "reuse", "--array=1-12%2", "stat -c %w /run/job; sleep 0.1"))
    assert len(set(created.splitlines())) < 6
    host.run("mkdir -p /var/tmp/source /var/tmp/mounted; echo read >/var/tmp/source/file", user=USER)
    script = "cd /var/tmp; ls mounted; bindfs --no-allow-other source mounted; cat mounted/file"
    assert output_of(host, "fuse", sbatch(host, "fuse", "--array=1-3%1", script)) == "read\n" * 3


def test_scripts_have_different_process_ids(host: Host) -> None:
    """This kernel has one pid_max for all namespaces."""
    pid_max = host.run("sysctl -n kernel.pid_max").strip()
    host.run("sysctl -w kernel.pid_max=32768")
    try:
        for options in ("", "", "--array=1-6%2", "--sandbox --array=1-4"):
            ids = output_of(host, "ids", sbatch(host, "ids", options, "sleep 600 & echo $$")).split()
    finally:
        host.run(f"sysctl -w kernel.pid_max={pid_max}")
    assert len(set(ids)) == len(ids) == 12


def test_separate_jobs_reuse_a_container_with_their_own_limits_and_files(host: Host) -> None:
    script = (
        "echo $(stat -c %.9W /run/job) $SLURM_MEM_PER_NODE $(($(cat /sys/fs/cgroup/memory.max) >> 20)) "
        "$(df -m --output=size /dev/shm | tail -n 1) $(ls -A /tmp); echo left >/tmp/left"
    )
    sizes_mib = (100, 120, 80, 140, 90)
    jobs = [sbatch(host, "separate", "--hold", "true")]
    for size_mib in sizes_mib:
        jobs.append(sbatch(host, "separate", f"--mem={size_mib}M --dependency=afterok:{jobs[-1]}", script))
    host.run(f"scontrol release {jobs[0]}", user=USER)
    rows = [line.split() for line in output_of(host, "separate", jobs[-1]).splitlines()]
    assert [row[1:] for row in rows] == [[str(size_mib)] * 3 for size_mib in sizes_mib]
    assert len({row[0] for row in rows}) < len(rows)


def test_ssh_session_needs_a_job_and_joins_it(host: Host) -> None:
    """This uses the manual's lines, beside pam_systemd and with a directory account."""
    rules = re.findall(r"(?m)^\w+ \[.*pam_fofoca.so\n", (CHECKOUT / "docs/operations/compute-nodes.md").read_text())
    key = "mkdir .ssh; cd .ssh; ssh-keygen -q -t ed25519 -N '' -f id_ed25519 && cp id_ed25519.pub authorized_keys"
    host.run(key, user=USER)
    job = sbatch(host, "adopt", "", "echo $SLURM_JOB_ID >/tmp/mine; sleep 600")
    host.run("cp /etc/pam.d/sshd /root/pam && cat >>/etc/pam.d/sshd", stdin="".join(rules).encode())
    try:
        login = "ssh -tt -o StrictHostKeyChecking=no -o BatchMode=yes localhost 'cat /tmp/mine /proc/self/cgroup'"
        assert host.wait_until(login, user=USER).split()[-2:] == [job, "0::/"]
        host.run(f"fofoca cancel {job}")
        host.wait_until(f"{login} 2>&1 | grep 'no running job'", user=USER)
    finally:
        host.run("cp /root/pam /etc/pam.d/sshd")


def test_login_job_can_open_only_its_own_gpus(host: Host) -> None:
    """Two devices that have no effect when opened act as GPUs. A reboot removes them."""
    extra = 'extra = { gpu = ["/dev/gpu0", "/dev/gpu1"] }'
    config = "/etc/fofoca/agent.toml"
    host.run(f"mknod -m 666 /dev/gpu0 c 10 200 && mknod -m 666 /dev/gpu1 c 10 237 && cp {config} /root")
    host.run(f"grep -qx '.resources.' {config} || echo '[resources]' >>{config}")
    host.run(f"sed -i '/^.resources.$/a {extra}' {config} && systemctl restart fofoca")
    try:
        count = "echo $FOFOCA_ISOLATION $(for each in /dev/gpu?; do (: <$each) 2>/dev/null && echo; done | wc -l)"
        for gpus in (0, 1):
            name = f"gpus{gpus}"
            assert output_of(host, name, sbatch(host, name, f"--gres=gpu:{gpus}", count)) == f"login {gpus}\n"
    finally:
        host.run(f"cp /root/agent.toml {config} && systemctl restart fofoca")


@pytest.mark.short
def test_concurrent_jobs_leave_host_unchanged(host: Host) -> None:
    command = "fofoca run --quiet --image host --cpu 100m --memory 32M --array 1-8 -- ls /data/project300 /srv/apps"
    assert host.run(command, user=USER).count("/srv/apps:") == 8
    assert changes(host) == []


def test_unreachable_file_server_affects_only_jobs_that_use_it(host: Host) -> None:
    host.run("systemctl stop nfs-server")
    try:
        # The home directory holds the command line's configuration, and is the job's default working directory.
        job = "fofoca run --quiet --image host --cpu 100m --chdir / -- echo hello"
        command = f"cd / && runuser -u {USER} -- env HOME=/ {job}"
        assert host.run(command) == "hello\n"
        assert "alive" in host.run("fofoca nodes")
    finally:
        host.run("systemctl start nfs-server")


@pytest.mark.short
def test_service_keeps_running_through_agent_restart(host: Host) -> None:
    deploy_web(host)
    server = host.run("pgrep -f '^httpd'")
    lookup = f"nsenter --target {server.split()[0]} --net --mount /bin/busybox nslookup -type=a web.fofoca"
    response = host.wait_until(lookup)
    host.wait_until("grep -q /web /var/lib/fofoca/dns/names")
    host.run("systemctl stop fofoca")
    try:
        assert host.wait_until(lookup) == response  # An emulated host needs seconds to start the standby resolver.
    finally:
        host.run("systemctl start fofoca")
    assert host.run(lookup) == response
    wait_for_web(host)
    assert host.run("pgrep -f '^httpd'") == server


def test_setting_the_clock_does_not_change_usage(host: Host) -> None:
    started_s = time.monotonic()
    job = Container(host, SMALL, "sleep 3600").job
    host.run("date --set '+1 hour'")
    try:
        host.run(f"fofoca cancel {job}")
        host.wait_until(f"fofoca job show {job} --json | grep -q 'exit_code.: *[0-9]'")
    finally:
        host.run("date --set '-1 hour'")
    rows = json.loads(host.run("fofoca user ls --by job --json"))
    run_ms = sum(row["run_ms"] for row in rows if row["job"] == int(job))
    assert 0 < run_ms / 1000 < time.monotonic() - started_s


def test_system_container_boots_systemd(host: Host) -> None:
    host.run(f"fofoca settings set volumes/all size_max=2G && fofoca image import debian {SYSTEM_IMAGE}")
    host.wait_until("fofoca container create box --image debian --cpu 500m --memory 256M")
    host.run("fofoca container start box")
    host.wait_until("fofoca container attach box -- systemctl is-active multi-user.target")
    assert host.run("fofoca container attach box -- sh -c 'echo kept >/note; systemctl --failed --no-legend'") == ""


@pytest.mark.short
def test_work_continues_after_reboot(host: Host) -> None:
    """The script starts again as soon as the agent accepts it, and needs NFS, autofs and SSSD at that time."""
    job = sbatch(host, "reboot", "", "id -un; [ -e /data/rebooted ] || { touch /data/rebooted; sleep 1h; }")
    host.wait_until("test -e /export/data/rebooted")
    host.reboot()
    assert final_states(host, job) == ["COMPLETED"]
    assert host.run("cat reboot.out", user=USER).count(USER) == 2
    wait_for_web(host)
    assert host.run("systemctl --failed --no-legend") == ""
    assert "Unit fofoca" not in host.run("journalctl --boot -1 --priority warning _PID=1")
    mount_home(host)
    assert changes(host) == []


def test_system_container_keeps_its_files_across_the_reboot(host: Host) -> None:
    assert host.wait_until("fofoca container attach box -- cat /note") == "kept\n"
    assert changes(host) == []


def test_halt_stops_a_system_container(host: Host) -> None:
    host.attempt("fofoca container attach box -- systemctl halt")  # The session can end before the command returns.
    assert host.wait_until("fofoca container ls | grep -iE '^box .*stopped'")


def test_purge_leaves_nothing_behind(host: Host) -> None:
    host.run("fofoca container rm --force box")
    host.run("cd /usr/local/bin && find . -lname fofoca-slurm -delete && rm fofoca-slurm")  # The operator added them.
    type_from_guide(host, "apt purge fofoca")
    # The purge keeps the snapshots. There is one only if an agent has run for two minutes of the host's slow clock.
    host.run("cd /var/lib && if [ -e fofoca ]; then rm -r fofoca/snapshots && rmdir fofoca; fi")
    assert changes(host, installed=False) == []
    assert host.run("find /etc /run /tmp /usr /var -xdev -iname '*fofoca*' -prune") == ""
    assert host.attempt("ps -eo args | grep -E '[f]ofoca|^httpd|[e]tcd '").stdout == ""
    assert "fofoca" not in host.run("cat /sys/kernel/security/apparmor/profiles; systemctl list-units --all")
