"""Boot and control emulated hosts.

The hosts of a site share a bridge in a network namespace that has no route to anywhere else. They have the names and
addresses of the installation guide. All state is in files, so one process can boot a site and another can use it.
"""

import os
import select
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from node.host import pidfds
from tests.hosts.images import CACHE, CHECKOUT, Image, run, working_files
from tests.waiting import eventually

TIMEOUT_S = 900.0
"""The limit for every command and wait. It only ends a test that hangs, so it allows for a very busy machine."""
HOSTS_MAX = 3
USER = "ana@corp.example"
"""The directory user that configure/full.sh creates."""
KERNEL_OPTIONS = "console=ttyS0 root=/dev/vda rw panic=-1 nokaslr no_timer_check mitigations=off norandmaps"
"""The last two options make the emulation faster, because QEMU then discards its translated code less often."""
LIKE_ENTERPRISE_LINUX = "psi=0 apparmor=0"
CGROUP_V1 = "systemd.unified_cgroup_hierarchy=0"
"""Only Debian 12 can boot with this option. The kernel of Debian 13 has no v1 memory controller."""
WITHOUT_CMPXCHG16B = "clearcpuid=cx16"
"""QEMU 7.2 corrupts the flags register in this instruction, which makes the kernel's allocator panic now and then."""
CPU = "SandyBridge"
"""An old model is faster to emulate, but a library of Debian 13's Open MPI needs AVX."""
SLOW_CLOCK = "tsc_early_khz=9000000 tsc=reliable initcall_blacklist=cmos_init"
"""The kernel takes its cycle counter for one of 9 GHz, so its clock runs at about a third of the real speed.

Emulated code is some twenty times slower than native code. With a real clock, heartbeats alone would occupy the cores,
and programs with default settings would exceed their timeouts. The driver of the hardware clock is disabled, because
it would set a booting host's time ahead of the others'.
"""
SSH_OPTIONS = (
    "BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", "ConnectTimeout=60",
    "KexAlgorithms=curve25519-sha256", "ControlMaster=auto", "ControlPersist=yes", "ServerAliveInterval=10",
    "ServerAliveCountMax=30",
)  # fmt: skip


def wait_for[Result](condition: Callable[[], Result], description: str) -> Result:
    """Poll until the condition returns a true value, and return that value."""
    return eventually(description, condition, TIMEOUT_S)


def on_each[Result](hosts: Iterable[Host], work: Callable[[Host], Result]) -> list[Result]:
    """Call a function for all hosts concurrently, and return the results in order."""
    with ThreadPoolExecutor() as threads:
        return list(threads.map(work, hosts))


class Site:
    """A named set of up to three emulated hosts."""

    def __init__(self, name: str) -> None:
        self.directory = CACHE / "sites" / name
        self.namespace = f"fofoca-hosts-{name}"

    @property
    def image(self) -> Image:
        return Image(*(self.directory / "release").read_text().split())

    @property
    def hosts(self) -> list[Host]:
        return [host for number in range(1, HOSTS_MAX + 1) if (host := Host(self, number)).disk.exists()]

    def time(self) -> str:
        """Return the time on the hosts' slow clocks, or "utc" for the real time if no host is up."""
        running = next((host for host in self.hosts if host.is_connected), None)
        return running.run("date --utc +%FT%T").strip() if running else "utc"

    def up(
        self, release: str, count: int, *, checkout: bool = False, variant: str = "full", kernel_options: str = ""
    ) -> list[Host]:
        """Replace the site with new hosts that have no Fofoca package, and boot them.

        With `checkout`, n1 also gets the working tree in /root/fofoca, as it is after `make setup`.
        """
        self.down()
        base = Image(release, variant).disk()
        self.directory.mkdir(parents=True)
        (self.directory / "release").write_text(f"{release} {variant}")
        (self.directory / "kernel-options").write_text(kernel_options)
        os.link(base, self.directory / "base")  # a later rebuild of the image must not affect running hosts
        self._create_network(count)
        for number in range(1, count + 1):
            run("qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", "base", Host(self, number).disk)
        if checkout:
            self.image.write_checkout_disk(self.directory / "n1.checkout")
        on_each(self.hosts, Host.boot)
        if checkout:
            self.hosts[0].run("echo '/dev/vdb /root/fofoca ext4 X-mount.mkdir' >>/etc/fstab && mount /root/fofoca")
        return self.hosts

    def down(self) -> None:
        """Stop all hosts, and delete their disks and their network."""
        for host in self.hosts:
            host.cut_power()
        if Path("/run/netns", self.namespace).exists():
            run("ip", "netns", "delete", self.namespace)
        shutil.rmtree(self.directory, ignore_errors=True)

    def _create_network(self, count: int) -> None:
        commands = ["link add br0 up type bridge", "address add 192.168.1.1/24 dev br0"]
        for number in range(1, count + 1):
            commands += [f"tuntap add n{number} mode tap", f"link set n{number} master br0 up"]
        run("ip", "netns", "add", self.namespace)
        run("ip", "-netns", self.namespace, "-batch", "-", stdin="\n".join(commands) + "\n")


class Host:
    """One emulated host with two cores and 3 GiB of memory."""

    def __init__(self, site: Site, number: int) -> None:
        self.name = f"n{number}"
        self.address = f"192.168.1.1{number}"
        self.disk = site.directory / f"{self.name}.qcow2"
        self.console = self.disk.with_suffix(".console")
        self._site = site
        self._mac = f"52:54:00:00:00:0{number}"
        self._pid_file = self.disk.with_suffix(".pid")
        self._ssh_socket = self.disk.with_suffix(".ssh")

    def __repr__(self) -> str:
        return self.name

    @property
    def is_connected(self) -> bool:
        return self._ssh_socket.exists() and self._pid() is not None

    def boot(self) -> None:
        """Switch the host on, and wait until systemd has started all units."""
        boot = self._site.image.root / "boot"
        # With cache=unsafe, the guest's flushes still reach this machine's page cache, which survives `cut_power`.
        drives = [f"file={self.disk},if=virtio,cache=unsafe"]
        if (checkout := self.disk.with_suffix(".checkout")).exists():
            drives.append(f"file={checkout},if=virtio,cache=unsafe,format=raw")
        # A guest's core spins while it waits for the other. If cores are scarce, one thread therefore runs both.
        threads = "multi" if 4 * len(self._site.hosts) <= (os.cpu_count() or 1) else "single"
        options = f"{KERNEL_OPTIONS} {WITHOUT_CMPXCHG16B} {SLOW_CLOCK} systemd.hostname={self.name}"
        options += f" {(self._site.directory / 'kernel-options').read_text()}"
        if (self._site.image.variant, self.name) == ("minimal", "n3"):
            options += f" {LIKE_ENTERPRISE_LINUX}"
        if self._site.image.variant == "selinux":
            options += " security=selinux"
        run(
            "ip", "netns", "exec", self._site.namespace,
            "qemu-system-x86_64", "-accel", f"tcg,thread={threads}", "-cpu", CPU, "-smp", "2", "-m", "3072",
            "-nodefaults", "-no-reboot", "-display", "none", "-daemonize", "-pidfile", self._pid_file,
            "-serial", f"file:{self.console}", "-device", "virtio-rng-pci",
            "-kernel", max(boot.glob("vmlinuz-*")), "-initrd", max(boot.glob("initrd.img-*")),
            "-append", options,
            "-rtc", f"base={self._site.time()}",
            "-netdev", f"tap,id=lan,ifname={self.name},script=no,downscript=no",
            "-device", f"virtio-net-pci,netdev=lan,mac={self._mac},romfile=",
            *(word for drive in drives for word in ("-drive", drive)),
        )  # fmt: skip
        self._wait_until_booted()

    def reboot(self) -> None:
        """Shut the host down cleanly, and boot it again."""
        self.power_off()
        self.boot()

    def power_off(self) -> None:
        """Shut the host down cleanly."""
        self.attempt("systemctl poweroff")  # the connection can close before the command returns
        wait_for(lambda: self._pid() is None, f"{self.name} to power off (see {self.console})")
        self._disconnect()

    def cut_power(self) -> None:
        """Stop the host at once. Writes that are only in its page cache are lost."""
        if (pid := self._pid()) is not None:
            with suppress(ProcessLookupError), open(pidfds.open_pidfd(pid), "rb") as process:
                pidfds.send_signal(process.fileno(), signal.SIGKILL)
                select.select([process], [], [], TIMEOUT_S)
        self._disconnect()

    def run(self, script: str, *, user: str = "root", stdin: bytes = b"") -> str:
        """Run a shell script that must succeed, and return its standard output."""
        done = self.attempt(script, user=user, stdin=stdin)
        assert done.returncode == 0, f"{self.name}: {script}\nexit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def attempt(
        self, script: str, *, user: str = "root", stdin: bytes = b"", timeout_s: float = TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a shell script that may fail. Users other than root get a login shell in their home directory."""
        done = subprocess.run(self.ssh(script, user), input=stdin, capture_output=True, timeout=timeout_s, check=False)
        stdout, stderr = (output.decode(errors="replace") for output in (done.stdout, done.stderr))
        return subprocess.CompletedProcess(script, done.returncode, stdout, stderr)

    def wait_until(self, script: str, *, user: str = "root") -> str:
        """Repeat a shell script until it succeeds, and return its standard output."""

        def successful_attempt() -> subprocess.CompletedProcess[str] | None:
            done = self.attempt(script, user=user)
            return done if done.returncode == 0 else None

        try:
            return wait_for(successful_attempt, script).stdout
        except AssertionError:
            return self.run(script, user=user)  # This reports the output of the failure.

    def write(self, path: str, content: str | bytes, *, user: str = "root") -> None:
        data = content.encode() if isinstance(content, str) else content
        self.run(f"cat >{shlex.quote(path)}", user=user, stdin=data)

    def upload_package(self, package: Path) -> None:
        """Make this the only Fofoca package in root's home directory."""
        self.run("rm -f fofoca_*.deb")
        self.write(package.name, package.read_bytes())

    def install(self, package: Path) -> str:
        self.upload_package(package)
        return self.run("apt install --yes --allow-downgrades ./fofoca_*.deb 2>&1")

    def copy_code(self) -> list[str]:
        """Copy the working tree's changed Python files into the installed package, and return their paths.

        The agent is restarted if any file changed. Changes to C code, units or dependencies need a new package.
        """
        library = self.run("dirname /usr/lib/fofoca/lib/python3*/site-packages/scheduler").strip()
        packages = ("cluster/", "fofoca/", "fofoca_cli/", "node/", "scheduler/", "sim/")
        names = [name for name in working_files() if name.startswith(packages) and name.endswith(".py")]
        sums = run("env", "-C", CHECKOUT, "md5sum", *names)
        report = self.attempt(f"cd {library} && md5sum --check --quiet", stdin=sums.encode()).stdout
        changed = [line.partition(": ")[0] for line in report.splitlines()]
        if changed:
            archive = subprocess.run(["tar", "-C", CHECKOUT, "-c", *changed], capture_output=True, check=True).stdout
            self.run(f"tar -C {library} -x --touch && systemctl try-restart fofoca", stdin=archive)
        return changed

    def ssh(self, script: str = "", user: str = "root", *options: str) -> list[str]:
        """Return the command line that runs a script on this host, or an interactive shell if the script is empty."""
        if user != "root":
            script = shlex.join(["runuser", "--login", user, *(["--command", script] if script else [])])
        return [
            "ip", "netns", "exec", self._site.namespace, "ssh", "-F", "none", "-i", str(self._site.image.key),
            "-S", str(self._ssh_socket), *(f"-o{option}" for option in SSH_OPTIONS), *options,
            f"root@{self.address}", script,
        ]  # fmt: skip

    def _wait_until_booted(self) -> None:
        def booted() -> bool:
            assert self._pid() is not None, f"{self.name} stopped while booting:\n{self.console.read_text()[-4000:]}"
            return self.attempt("systemctl is-system-running --wait").stdout.strip() in ("running", "degraded")

        wait_for(booted, f"{self.name} to boot (see {self.console})")

    def _disconnect(self) -> None:
        if self._ssh_socket.exists():
            subprocess.run(self.ssh("", "root", "-O", "exit"), capture_output=True, check=False)
            self._ssh_socket.unlink(missing_ok=True)

    def _pid(self) -> int | None:
        """Return the pid of the host's QEMU process, or None if the host is off. A stale pid file is ignored."""
        with suppress(FileNotFoundError, ProcessLookupError, ValueError):
            pid = int(self._pid_file.read_text())
            if bytes(self._pid_file) in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
        return None
