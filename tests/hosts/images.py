"""Build and cache the disk image of an emulated host, and Fofoca's packages.

All builds run natively on this machine, because they would take many times longer under emulation.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from node.host import selinux

CHECKOUT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("FOFOCA_HOSTS_CACHE") or Path.home() / ".cache/fofoca/hosts")
RELEASES = {"12": "bookworm", "13": "trixie"}
CONFIGURE = Path(__file__).with_name("configure")
COMMON = (
    "linux-image-cloud-amd64,systemd-sysv,udev,dbus,libpam-systemd,apparmor,kmod,openssh-server,sudo,procps,iproute2,"
    "curl,ca-certificates,nftables,e2fsprogs,python3,zstd,strace"
)
INSTALLED = {
    # LXC and lxcfs are preinstalled, so that the mounts and firewall rules of their services count as the host's own.
    "full": (
        f"{COMMON},nfs-kernel-server,autofs,slapd,ldap-utils,sssd-ldap,libnss-sss,libpam-sss,openmpi-bin,"
        "libopenmpi-dev,lxc,lxcfs,dnsmasq-base,iptables,uidmap,busybox-static,mmdebstrap,make,git,gcc,"
        "libc6-dev,squashfs-tools,acl,attr,fuse3,bindfs,gdb,linux-perf,bubblewrap"
    ),
    "minimal": f"{COMMON},python3-apt,xz-utils,firewalld,network-manager,xfsprogs,rpm,dnf",
    "selinux": f"{COMMON},selinux-policy-default,selinux-utils,policycoreutils,setools,auditd,busybox-static",
}
"""The packages of each variant of the image. The minimal one has no compiler, and no program that Fofoca bundles."""
DOWNLOADED = "etcd-server restic caddy slirp4netns"
"""The full image has these packages in a local repository, for a checkout and for earlier releases of Fofoca."""
SYSTEM_IMAGE = "/srv/debian.tar"
"""The path on each host of a Debian root file system with systemd, for system containers."""
LOCAL_REPOSITORY = f"""
mkdir -p /srv/packages/partial && cd /srv/packages
apt-get install -qq -y --download-only --no-install-recommends -o Dir::Cache::archives=/srv/packages {DOWNLOADED}
for file in *.deb; do
    dpkg-deb --field "$file"
    printf 'Filename: ./%s\\nSize: %s\\n' "$file" $(stat -c %s "$file")
    printf 'SHA256: %s\\n\\n' $(sha256sum <"$file" | cut -c-64)
done >Packages
rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/*
echo 'deb [trusted=yes] file:/srv/packages ./' >/etc/apt/sources.list
apt-get update -qq
"""


class BuildError(Exception):
    """A build step failed. The message contains the step's output."""


def run(*command: str | Path, stdin: str = "") -> str:
    """Run a command on this machine and return its output. Raises BuildError if it fails."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode != 0:
        words = " ".join(map(str, command))
        raise BuildError(f"{words} exited with code {done.returncode}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}")
    return done.stdout


def working_files() -> list[str]:
    """Return the paths of the working tree's files, including uncommitted ones and excluding ignored ones."""
    names = run("git", "-C", CHECKOUT, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return sorted({name for name in names if name and (CHECKOUT / name).is_file()})


def current_package(suffix: str) -> Path:
    """Return the working tree's "deb" or "rpm", or the one in the directory FOFOCA_HOSTS_PACKAGES."""
    directory = Path(os.environ.get("FOFOCA_HOSTS_PACKAGES") or _make_packages())
    return max(directory.resolve().glob(f"fofoca*.{suffix}"), key=os.path.getmtime)


@cache
def _make_packages() -> Path:
    run("make", "-C", CHECKOUT, "packages", "FORMATS=deb rpm", "FAST=1")
    return CHECKOUT / "dist"


class Image:
    """The cached files for one Debian release, such as "13". Each method builds only what is missing or outdated."""

    def __init__(self, release: str, variant: str = "full") -> None:
        self.variant = variant
        self.code_name = RELEASES[release]
        self.directory = CACHE / f"{self.code_name}-{variant}"
        self.root = self.directory / "root"
        self.key = self.directory / "key"
        self._builder = self.directory / "builder"
        self._clone = self._builder / "root/root/fofoca"

    def disk(self) -> Path:
        """Return the base disk of all hosts."""
        disk = self.directory / f"disk-{_digest(INSTALLED[self.variant], LOCAL_REPOSITORY, self._script())}"
        with self._locked("disk"):
            if not disk.exists():
                self._install()
                self._configure()
                for outdated in self.directory.glob("disk-*"):
                    outdated.unlink()
                _make_file_system(self.root, disk, "12G")
        return disk

    def package(self, commit: str | None = None) -> Path:
        """Return the .deb of the working tree, or that of an earlier commit, which fits only this Debian release."""
        if commit is None:
            return current_package("deb")
        packages = self.directory / "packages" / commit
        with self._locked("builder"):
            if not packages.exists():
                self._make("deb", commit)
                packages.parent.mkdir(exist_ok=True)
                (self._clone / "dist").rename(packages)
        return next(packages.glob("*.deb"))

    def write_checkout_disk(self, disk: Path) -> None:
        """Write a file system that holds the working tree after `make setup`. It works at /root/fofoca."""
        with self._locked("builder"):
            self._make("setup", None)
            _make_file_system(self._clone, disk, "3G")

    def _install(self) -> None:
        stamp = self.directory / "installed"
        wanted = _digest(INSTALLED[self.variant], LOCAL_REPOSITORY)
        if stamp.exists() and stamp.read_text() == wanted:
            return
        stamp.unlink(missing_ok=True)
        run("rm", "-rf", "--one-file-system", self.root)
        self._bootstrap(self.root, "--variant=apt", f"--include={INSTALLED[self.variant]}", "--skip=cleanup/apt/lists")
        if self.variant == "full":
            self._add_downloads()
        stamp.write_text(wanted)

    def _add_downloads(self) -> None:
        self._in_root(LOCAL_REPOSITORY)
        # A checkout's environment links to the Python that tools/fresh-debian has copied.
        python = Path(sys.base_prefix).resolve()
        shutil.copytree(python, self.root / python.relative_to("/"), symlinks=True, dirs_exist_ok=True)
        unused = (f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "info", "locale", "man"))
        self._bootstrap(self.root / SYSTEM_IMAGE[1:], "--variant=essential", "--include=systemd-sysv", *unused)

    def _bootstrap(self, target: Path, *options: str) -> None:
        # The namespaces remove mmdebstrap's mounts even if it is killed.
        private = ("unshare", "--mount", "--propagation=private")
        run(*private, "mmdebstrap", "--dpkgopt=force-unsafe-io", *options, self.code_name, target)

    def _configure(self) -> None:
        if not self.key.exists():
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key)
        run("install", "-D", "-m", "600", f"{self.key}.pub", self.root / "root/.ssh/authorized_keys")
        self._in_root(self._script())

    def _script(self) -> str:
        script = "".join((CONFIGURE / f"{name}.sh").read_text() for name in ("common", self.variant))
        return script.replace("@SELINUX_MODULE@\n", selinux.MODULE.read_text())

    def _in_root(self, script: str) -> None:
        enter = ("unshare", "--mount", "--pid", "--fork", f"--root={self.root}", "--mount-proc")
        run(*enter, "env", "-i", "PATH=/usr/sbin:/usr/bin", "HOME=/root", "sh", "-e", stdin=script)

    def _make(self, target: str, commit: str | None) -> None:
        """Run a Make target on a fresh Debian of this release, in a copy of a commit or of the working tree."""
        in_builder = (CHECKOUT / "tools/fresh-debian", "--release", self.code_name, "--keep", self._builder)
        run(*in_builder, "rm", "-rf", "dist")
        git = ("git", "-C", self._clone)
        run(*git, "fetch", "--quiet", CHECKOUT, "HEAD")
        run(*git, "checkout", "--quiet", "--force", "--detach", commit or "FETCH_HEAD")
        run(*git, "clean", "--quiet", "--force", "-d")
        if commit is None:
            self._copy_uncommitted_changes()
        run(*in_builder, "make", "PYTHON=python3.15", target)

    def _copy_uncommitted_changes(self) -> None:
        names = working_files()
        for deleted in set(run("git", "-C", self._clone, "ls-files", "-z").split("\0")[:-1]).difference(names):
            (self._clone / deleted).unlink()
        for name in names:
            copy = self._clone / name
            if not copy.exists() or copy.read_bytes() != (CHECKOUT / name).read_bytes():
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(CHECKOUT / name, copy)

    @contextmanager
    def _locked(self, name: str) -> Iterator[None]:
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


def _make_file_system(source: Path, disk: Path, size: str) -> None:
    incomplete = disk.with_suffix(".incomplete")
    incomplete.unlink(missing_ok=True)
    run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", source, incomplete, size)
    incomplete.rename(disk)


def _digest(*parts: str | bytes) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
