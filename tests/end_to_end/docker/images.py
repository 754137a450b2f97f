"""Build test images that imitate popular ones from this machine's programs, in the format of `docker save`."""

import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from node.images.busybox import build_busybox_rootfs
from tests.node.images.packing import Entry, docker_archive, entry, tar

RUN_COMMANDS_SCRIPT = """#!/bin/sh
# ask QUESTION...: answers each, then waits to be ended
trap 'exit 0' TERM
echo "=== $(hostname) $(ip -4 -o addr show eth0 2>/dev/null | sed 's/.*inet \\([0-9.]*\\).*/\\1/')"
for question; do
    echo "=== question"
    sh -c "$question" 2>&1
    echo "=> $?"
done
echo "=== end"
while :; do sleep 1; done
"""
ENTRYPOINT = """#!/bin/sh
# As most images have it: prepares, then becomes what it was told to run.
set -e
echo "entrypoint: $(printf '[%s]' "$@")"
case $1 in serve) exit 0 ;; esac
exec "$@"
"""
S6 = """#!/bin/sh
if [ $$ -ne 1 ]; then echo 's6-overlay-suexec: fatal: can only run as pid 1'; exit 100; fi
mkdir -p /run/service/app
printf '#!/bin/sh\\nexec s6-applyuidgid -u 1000 -g 1000 %s\\n' "$(printf "'%s' " "$@")" >/run/service/app/run
printf '#!/bin/sh\\necho "finish: $1 $2"\\n' >/run/service/app/finish
chmod +x /run/service/app/*
exec s6-svscan /run/service
"""
"""Imitates s6-overlay, which Debian does not package. The script requires PID 1 and then executes s6's own init."""
S6_PROGRAMS = ("s6-svscan", "s6-supervise", "s6-applyuidgid")
SYSTEMD = Path("/lib/systemd")
SYSTEMD_PROGRAMS = (
    "systemctl", "journalctl",
    *(f"{SYSTEMD}/systemd{end}" for end in ("", "-shutdown", "-journald", "-executor")),
)  # fmt: skip
"""Releases of systemd before 255 have no executor."""
SYSTEMD_UNITS = ("*.target", "systemd-halt.service", "systemd-reboot.service", "systemd-journald.s*")
UNIT = """[Unit]
Wants=systemd-journald.service
After=systemd-journald.service
[Service]
PrivateTmp=yes
ProtectSystem=full
ExecStart=/bin/sh /app
ExecStop=/bin/sh -c 'echo stopped in order >/dev/console'
"""
APP = """#!/bin/sh
echo to the journal
exec >/dev/console 2>&1
systemctl is-system-running --wait
cat /proc/1/comm; grep -c . /run/systemd/container
grep -c '/system.slice/app.service$' /proc/self/cgroup | sed 's/[1-9]/in a group of its own/'
stat -c '%a %n' /run /tmp; grep -cE ' (/run|/run/lock|/tmp|/var/log/journal) ' /proc/mounts
until journalctl -o cat | grep 'to the journal'; do sleep 0.1; done
echo ready; exec sleep 999
"""
"""The script of the system's only unit, which prints its environment.

Like most Debian units, the unit requests mounts that it cannot get.
"""
QUIET = "[Manager]\nShowStatus=no\nLogTarget=journal\nLogLevel=crit\n"
MISSING = [name for name in ("tini-static", "s6-svscan", "systemctl") if shutil.which(name) is None]
RECORD_CHECK = 'echo "$(pwd) $(id -u) $WORD" >>/tmp/looked'
READY = "echo ready; while :; do sleep 0.1; done"
PASSWD = """root:x:0:0:root:/root:/bin/sh
daemon:x:1:1:daemon:/usr/sbin:/usr/sbin/nologin
app:x:1000:1000:app:/home/app:/bin/sh
nobody:x:65534:65534:nobody:/nonexistent:/usr/sbin/nologin
"""
GROUP = "root:x:0:\ndaemon:x:1:\nstaff:x:50:app\nvideo:x:44:app\napp:x:1000:\nnogroup:x:65534:\n"


class Image(NamedTuple):
    """An image's configuration in Docker's format, and the files that it adds on top of `base`."""

    config: dict[str, Any]
    entries: tuple[Entry, ...] = ()
    programs: tuple[str, ...] = ()
    """Programs to copy from this machine, together with their libraries."""


def directory(name: str, user: int = 0, mode: int = 0o755) -> Entry:
    return entry(name, kind=tarfile.DIRTYPE, uid=user, gid=user, mode=mode)


def file(name: str, text: str = "", user: int = 0, mode: int = 0o644) -> Entry:
    return entry(name, text.encode(), uid=user, gid=user, mode=mode)


def script(name: str, text: str) -> Entry:
    return file(name, text, mode=0o755)


def link(name: str, target: str) -> Entry:
    return entry(name, kind=tarfile.SYMTYPE, linkname=target, mode=0o777)


def _system() -> Iterator[Entry]:
    """Yield the files, other than systemd's programs, of a system with one unit."""
    yield from (link("lib", "usr/lib"), link("sbin/init", f"{SYSTEMD}/systemd"), script("app", APP))
    for unit in sorted(path for pattern in SYSTEMD_UNITS for path in (SYSTEMD / "system").glob(pattern)):
        name = f"usr/lib/systemd/system/{unit.name}"
        yield link(name, unit.resolve().name) if unit.is_symlink() else file(name, unit.read_text())
    yield from (file("etc/systemd/system/app.service", UNIT), file("etc/systemd/system.conf", QUIET))
    yield link("etc/systemd/system/multi-user.target.wants/app.service", "../app.service")
    yield from (file("etc/os-release", "ID=linux\n"), file("etc/machine-id"))


SLOPPY = (
    directory("tmp/build", mode=0o755), file("tmp/build/out", "built\n"), file("dev/shm/table", "table\n"),
    directory("run/app", 1000), file("run/app/pid", "7\n", 1000), directory("var/cache/app"),
        file("var/cache/app/list"),
)  # fmt: skip
PACKAGES = tuple(f"usr/lib/{name}" for name in ("removed", "replaced", "moved", "upgraded", "emptied"))
INSTALLED = (
    *(
        member
        for top in PACKAGES
        for member in (directory(top), directory(f"{top}/data"), file(f"{top}/data/old", "old\n"))
    ),
    file("usr/lib/file"),
    file("etc/app.conf", "key = old\n"),
)
"""Files of installed packages, which the questions about administration change."""
IMAGES = {
    "base": Image({"Cmd": ["sh"]}),
    "named": Image({"User": "app", "WorkingDir": "/srv/app"}, (directory("srv/app", 1000), file("srv/app/x"))),
    "numbered": Image({"User": "4321"}),
    "variables": Image(
        {"Env": ["PATH=/opt/tool/bin:/usr/bin:/bin", "A=of the image", "B=of the image", "C=x", "D="]},
        (directory("opt/tool"), directory("opt/tool/bin"), script("opt/tool/bin/tool", "#!/bin/sh\necho $0\n")),
    ),
    "sloppy": Image({}, SLOPPY),
    "installed": Image({}, INSTALLED),
    "volumes": Image(
        {"Volumes": {"/data": {}}, "User": "app"},
        (directory("data", 1000, 0o700), file("data/seed", "seed\n", 1000), directory("more", 1000)),
    ),
    "scripted": Image(
        {"Entrypoint": ["/docker-entrypoint.sh"], "Cmd": ["serve", "--all"]},
        (script("docker-entrypoint.sh", ENTRYPOINT), script("bare.sh", "echo bare\n")),
    ),
    "s6": Image({"Entrypoint": ["/init"]}, (script("init", S6),), S6_PROGRAMS),
    "systemd": Image({"Cmd": ["/sbin/init"]}, tuple(_system()), SYSTEMD_PROGRAMS),
    "tini": Image({"Entrypoint": ["tini-static", "--"], "Cmd": ["echo", "up"]}, (), ("tini-static",)),
    "checked": Image({
        "User": "app", "WorkingDir": "/srv", "Env": ["WORD=word"],
        "Healthcheck": {"Test": ["CMD-SHELL", f"{RECORD_CHECK}; test ! -e /tmp/unwell"], "Interval": 3600 * 10**9},
    }),
    "shelled": Image({"Entrypoint": ["/bin/sh", "-c", 'echo "shell $0 $1"'], "Cmd": ["one", "two"]}),
    "interrupted": Image({"StopSignal": "SIGINT", "Cmd": ["sh", "-c", f"trap 'echo int; exit 5' INT; {READY}"]}),
}  # fmt: skip


def archives(output_dir: Path, *names: str) -> Iterator[tuple[str, Path]]:
    """Write the named images, or all images, in the format of `docker save`. Yield each image's name and path."""
    base = tar(*_base())
    for name in names or IMAGES:
        image = IMAGES[name]
        entries = (*image.entries, *_programs(image.programs))
        layers = [base, *([tar(*entries)] if entries else [])]
        path = output_dir / f"{name}.tar"
        path.write_bytes(docker_archive(layers, tags=(f"{name}:latest",), **image.config))
        yield name, path


def _programs(names: tuple[str, ...]) -> Iterator[Entry]:
    paths = [f"{path}" for name in names if (path := Path("/usr/bin", name)).exists()]
    needed = subprocess.run(["ldd", *paths], capture_output=True, text=True, check=False).stdout if paths else ""
    for path in sorted({*paths, *re.findall(r"(/\S+) \(0x", needed)}):
        yield entry(path[1:], Path(path).read_bytes(), mode=0o755)


def _base() -> Iterator[Entry]:
    with tempfile.TemporaryDirectory() as temp_dir:
        top = Path(temp_dir, "rootfs")
        build_busybox_rootfs(top)
        for path in sorted(top.rglob("*")):
            name = f"{path.relative_to(top)}"
            if path.is_symlink():
                yield link(name, os.readlink(path))
            elif path.is_dir():
                yield directory(name, mode=path.stat().st_mode & 0o7777)
            elif name not in ("etc/passwd", "etc/group"):
                yield entry(name, path.read_bytes(), mode=path.stat().st_mode & 0o7777)
    yield file("etc/passwd", PASSWD)
    yield file("etc/group", GROUP)
    yield directory("home/app", 1000)
    yield directory("srv")
    yield file("srv/hello", "hello\n")
    yield directory("var/lib")
    yield directory("var/cache")
    yield link("var/run", "../run")
    yield directory("dev/shm", mode=0o1777)
    yield directory("usr/lib")
    yield script("bin/ask", RUN_COMMANDS_SCRIPT)
