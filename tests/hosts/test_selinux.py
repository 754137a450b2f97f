"""Use Fofoca on a host that enforces Debian's SELinux policy, without and then with `security.selinux_context`.

The tests share the host and run in the order of this file.
"""

import json
import re
import shlex

import pytest

from tests.hosts.images import current_package
from tests.hosts.machines import Host, Site

SMALL = "--image busybox --cpu 100m --memory 32M"
CONFIG = "/etc/fofoca/agent.toml"
AGENT = "initrc_t"
CONTAINER = "container_t"
PRINT_DOMAIN = "cut -d: -f3 /proc/self/attr/current"
READ_DIARY = f"fofoca run --quiet {SMALL} --volume notes:/notes:ro -- cat /notes/diary"
SETUP = f"""set -e
runuser --login ana --command 'chmod 755 .; mkdir notes; echo private >notes/diary'
printf '[files.volumes]\\nnotes = "/home/ana/notes"\\n[limits.devices]\\nspare = "/dev/full"\\n' >>{CONFIG}
mkdir small large && echo small >small/file && echo large >large/file && head -c 1100K /dev/urandom >large/filler
systemctl restart fofoca
fofoca slurm install /usr/local/bin
fofoca settings set volumes/all size_max=1G
"""


@pytest.fixture(scope="module")
def host(site: Site) -> Host:
    package = current_package("deb")
    (host,) = site.up("13", 1, variant="selinux")
    assert host.run("getenforce") == "Enforcing\n"
    host.install(package)
    host.run(SETUP)
    return host


def findings_of(host: Host) -> dict[str, dict[str, str]]:
    return {finding["name"]: finding for finding in json.loads(host.attempt("fofoca node check --json").stdout)}


def run_job(host: Host, options: str, script: str) -> list[str]:
    """Run a script that must succeed in a container, and return the words of its output and errors."""
    return host.run(f"fofoca run --quiet {SMALL} {options} -- sh -ec {shlex.quote(script)} 2>&1").split()


def deploy_service(host: Host, domain: str) -> list[str]:
    """Deploy a service that appends its domain to a file in a volume, and return the domains that it serves."""
    script = f"mkdir -p /d/www; ln -sfn /home/ana /d/link; {PRINT_DOMAIN} >>/d/www/log; exec httpd -f -p 80 -h /d/www"
    options = f"{SMALL} --init --volume data:/d --env VERSION={domain} -p 8088:80"
    host.run(f"fofoca service deploy web {options} -- sh -ec '{script}'")
    return host.wait_until(f"curl --silent --fail --max-time 30 http://{host.address}:8088/log").split()


def run_batch_script(host: Host, options: str = "") -> list[str]:
    """Return the domains of a batch script and of its step, and the content of a file in the home directory."""
    script = f"{PRINT_DOMAIN}; srun {PRINT_DOMAIN}; cat notes/diary"
    command = f"sbatch --wait --mem=200M --output=out {options} --wrap '{script}' >/dev/null; cat out; rm out"
    return host.run(command, user="ana").split()


def assert_mounts_work(host: Host, domain: str) -> None:
    options = (
        "--scratch 16M --tmpfs /cache:1M --tmpfs /var:1M --tmpfs /var/inner:1M --secret key=@small/file --device spare "
        "--config /etc/motd=@small/file --upload small --root-size 16M --rlimit nofile=2000 --rate-in 10M"
    )
    script = (
        f"{PRINT_DOMAIN} >/dev/stdout; ulimit -n; cat /run/secrets/key /etc/motd small/file; : </dev/full; "
        "for path in / /tmp /dev /dev/shm /dev/mqueue /scratch /cache /var /var/inner small; do : >$path/new; done"
    )
    assert run_job(host, options, script) == [domain, "2000", "small", "small", "small"]


def test_unconfined_job_uses_every_kind_of_mount(host: Host) -> None:
    assert_mounts_work(host, AGENT)


def test_unconfined_service_and_exec_leave_the_label_of_a_volume(host: Host) -> None:
    assert deploy_service(host, AGENT) == [AGENT]
    assert host.run(f"fofoca exec web -- {PRINT_DOMAIN}").split() == [AGENT]
    assert host.run("find /var/lib/fofoca -context '*container_file_t*'") == ""


def test_unconfined_batch_script_uses_the_home_directory(host: Host) -> None:
    assert run_batch_script(host) == [AGENT, AGENT, "private"]


def test_unconfined_job_reads_a_mounted_home_directory(host: Host) -> None:
    assert host.run(READ_DIARY) == "private\n"


def test_advice_of_host_check_enables_confinement(host: Host) -> None:
    advice = findings_of(host)["mandatory access control"]["fix"]
    module = re.search(r"semodule -i (\S+)`", advice)[1]
    settings = "\\n".join(re.findall(r"security\.(\w+ = \S+)", advice))
    host.run(f"grep -qx '.security.' {CONFIG} || echo '[security]' >>{CONFIG}")
    host.run(f"sed -i '/^.security.$/a {settings}' {CONFIG} && systemctl restart fofoca")
    assert findings_of(host)["SELinux policy"]["fix"] == f"semodule -i {module}"
    # The image has the result of that command (see configure/selinux.sh).
    host.run(f"cmp {module} /srv/fofoca.cil && cp -r /srv/with-module/etc/selinux /etc && load_policy")
    findings = findings_of(host)
    assert findings["SELinux policy"]["severity"] == findings["test container"]["severity"] == "ok"
    assert findings["SELinux label of volume notes"]["found"] == "user_home_t"


def test_confined_job_uses_every_kind_of_mount(host: Host) -> None:
    assert_mounts_work(host, CONTAINER)


def test_confined_service_gets_its_existing_volume(host: Host) -> None:
    first, *_, last = deploy_service(host, CONTAINER)
    assert (first, last) == (AGENT, CONTAINER)
    host.run("restorecon -R /var/lib/fofoca/volumes")
    assert host.run("find /var/lib/fofoca/volumes/*/data ! -context '*container_file_t*'") == ""


def test_exec_is_confined_although_init_is_not(host: Host) -> None:
    assert host.run(f"fofoca exec web -- {PRINT_DOMAIN}").split() == [CONTAINER]
    with_terminal = f"fofoca exec -it web -- sh -c '{PRINT_DOMAIN} >$(tty)'"
    assert CONTAINER in host.run(f"script --quiet --return --command {shlex.quote(with_terminal)} /dev/null")


@pytest.mark.parametrize("options", ["--array 1-20", "--array 1-20 --reuse"], ids=["template", "reuse"])
def test_tasks_of_an_array_are_confined(host: Host, options: str) -> None:
    job = host.run(f"fofoca submit {SMALL} {options} -- sh -ec ': >/tmp/new; {PRINT_DOMAIN}'").strip()
    assert host.run(f"fofoca wait {job} && fofoca logs {job}").count(CONTAINER) == 20


def test_confined_job_has_groups_a_terminal_a_new_volume_and_a_shared_upload(host: Host) -> None:
    options = "--group-add 7 --terminal --volume fresh:/etc --upload large"
    script = f"{PRINT_DOMAIN}; id -G; : >>/etc/passwd; echo more >>large/file; cat large/file"
    assert run_job(host, options, script) == [CONTAINER, "0", "7", "large", "more"]


def test_batch_script_keeps_the_agents_domain_and_its_home_directory(host: Host) -> None:
    assert run_batch_script(host) == [AGENT, AGENT, "private"]


def test_only_selinux_denies_reading_a_mounted_home_directory(host: Host) -> None:
    assert "Permission denied" in host.attempt(READ_DIARY).stderr
    assert host.run(f"grep 'denied.*diary.*{CONTAINER}.*user_home_t.*permissive=0' /var/log/audit/audit.log")
    assert host.run(f"setenforce 0; {READ_DIARY}; setenforce 1") == "private\n"
    assert host.run("find /home /usr/lib/fofoca /var/lib/fofoca/images -context '*container_file_t*'") == ""
