"""A disposable copy of this machine, with systemd running in a container, for tests that install and remove
packages.
"""

import subprocess
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.end_to_end.command_line import eventually

SYSTEMD = Path("/lib/systemd/systemd")
CONFIG = """
lxc.uts.name = {name}
lxc.rootfs.path = overlay:{root}:{folder}/delta
lxc.init.cmd = {systemd} --unit=basic.target
lxc.mount.auto = proc:mixed sys:mixed cgroup:mixed
lxc.mount.entry = tmpfs run tmpfs rw,nosuid,nodev,mode=755 0 0
lxc.mount.entry = tmpfs tmp tmpfs rw,nosuid,nodev,mode=1777 0 0
lxc.mount.entry = {shared} mnt none bind,ro 0 0
lxc.net.0.type = {network}
lxc.apparmor.profile = unconfined
lxc.cap.drop = sys_module sys_boot sys_time mac_admin mac_override
lxc.pty.max = 64
"""
DATA = """
lxc.mount.entry = {folder}/data var/lib/fofoca none bind,create=dir 0 0
lxc.mount.auto = cgroup:mixed:force
"""
"""The mounts for running containers: a data directory outside the overlay, and all of this machine's cgroups.

Debian 13's systemd would mount only cgroup v2, which has no controllers on a machine that uses v1.
"""
ENVIRONMENT = {
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
COMMAND_TIMEOUT_S = 300
AGENT_LOG = "journalctl --unit fofoca --lines 40"


class ShellResult(NamedTuple):
    """The exit code and combined output of a command that ran in the copy."""

    code: int
    text: str


class BootedCopy:
    """A container that boots from an overlay on a root file system, by default this machine's.

    The container cannot see the host's processes. It has no network unless it is given a bridge.
    """

    def __init__(
        self, directory: Path, name: str, shared: Path, bridge: str = "", extra_config: str = "", root: Path = Path("/")
    ) -> None:
        """Start the container.

        The container's writes are stored in `directory`, and `shared` is mounted at /mnt. The interface eth0 is
        connected to `bridge`. `extra_config` is appended to the LXC configuration.
        """
        self._lxc_options = ("-P", str(directory), "-n", name)
        self._delta = directory / "delta"
        self._delta.mkdir()
        config = directory / "config"
        network = f"veth\nlxc.net.0.link = {bridge}\nlxc.net.0.name = eth0" if bridge else "empty"
        (directory / "data").mkdir()
        config.write_text(
            (CONFIG + extra_config).format(
                name=name, folder=directory, shared=shared, systemd=SYSTEMD, network=network, root=root
            )
        )
        argv = [
            "lxc-start",
            "--foreground",
            *self._lxc_options,
            "--rcfile",
            str(config),
            "--logfile",
            str(directory / "log"),
        ]
        self._running = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)

    def boot(self) -> None:
        """Wait until systemd has booted, then remove the host's policy that keeps packages from starting services."""
        up = ("running", "degraded")
        eventually("it has booted", lambda: self("systemctl is-system-running").text.strip() in up)
        self.ok("rm -f /usr/sbin/policy-rc.d /var/lib/man-db/auto-update")

    def __call__(self, line: str) -> ShellResult:
        """Run a shell command as root in the container."""
        variables = [word for name, value in ENVIRONMENT.items() for word in ("--set-var", f"{name}={value}")]
        argv = ["lxc-attach", *self._lxc_options, "--clear-env", *variables, "--", "sh", "-c", f"exec 2>&1; {line}"]
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
            timeout=COMMAND_TIMEOUT_S, check=False,
        )  # fmt: skip
        return ShellResult(done.returncode, done.stdout)

    def ok(self, line: str) -> str:
        """Run a shell command, assert that it succeeds, and return its output."""
        result = self(line)
        assert result.code == 0, f"{line}\n{result.text}\n{self(AGENT_LOG).text}"
        return result.text

    def kill(self) -> None:
        """Kill the container. The caller must remove its files."""
        subprocess.run(["lxc-stop", "--kill", *self._lxc_options], capture_output=True, check=False)
        with suppress(subprocess.TimeoutExpired):
            self._running.wait(10)
        self._running.kill()
        self._running.wait()
