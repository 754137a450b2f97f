"""Root file systems without Python, LXC or a compiler, and a private network of machines that boot from them."""

import json
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.end_to_end.booted_copy import DATA, BootedCopy
from tests.end_to_end.built_packages import built_once, run
from tests.end_to_end.command_line import eventually
from tools.packages import conda
from tools.packages.debian import mirror

PACKAGES = "ca-certificates,curl,iproute2,nftables,passwd,procps,systemd"
SUITES = {11: "bullseye", 12: "bookworm", 13: "trixie"}
SMALL_CONTAINER = "--image busybox --cpu 50m --memory 32M"
TIMEOUT_S = 120.0


def debian(factory: pytest.TempPathFactory, release: int) -> Path:
    """Return a minimal Debian. Debian 11 also has rpm, in the same version 4.16 as EL 9."""

    def build(root: Path) -> None:
        packages = f"{PACKAGES},rpm" if release == 11 else PACKAGES
        options = ("--variant=apt", f"--include={packages}", "--dpkgopt=force-unsafe-io")
        run("unshare", "--mount", "mmdebstrap", *options, SUITES[release], root, mirror())

    return built_once(factory, f"debian-{release}", build)


def with_el9_glibc(factory: pytest.TempPathFactory) -> Path:
    """Return Debian 11 with AlmaLinux 9's glibc. The programs of later Debian releases need a newer one."""

    def build(root: Path) -> None:
        run("cp", "--archive", "--link", f"{debian(factory, 11)}/.", root)
        sysroot = conda.environment("el9") / "x86_64-conda-linux-gnu/sysroot"
        libraries = root / "lib/x86_64-linux-gnu"
        for replaced in libraries.glob("*-2.31.so"):
            replaced.unlink()
        run("cp", "--remove-destination", *sysroot.glob("lib64/*.so.[0-9]"), libraries)
        run("cp", "--remove-destination", sysroot / "lib64/ld-linux-x86-64.so.2", root / "lib64")
        run("ldconfig", "-r", root)

    return built_once(factory, "el9", build)


def address(number: int) -> str:
    return f"10.78.99.{number}"


def options(number: int) -> str:
    """Return explicit name and address options. The machines have no default route."""
    return f"--name n{number} --address {address(number)}"


@contextmanager
def connected_machines(directory: Path, shared: Path, roots: Sequence[Path]) -> Iterator[list[BootedCopy]]:
    """Yield machines that can reach only each other, because their bridge has no address on this machine."""
    bridge = f"ft{os.getpid()}"
    with ExitStack() as cleanup:
        run("ip", "link", "add", bridge, "type", "bridge")
        cleanup.callback(run, "ip", "link", "delete", bridge)
        run("ip", "link", "set", bridge, "up")
        machines = []
        for number, root in enumerate(roots, start=1):
            files = directory / f"n{number}"
            files.mkdir()
            cleanup.callback(shutil.rmtree, files)
            machine = BootedCopy(files, files.name, shared, bridge, DATA, root)
            cleanup.callback(machine.kill)
            machine.boot()
            machine.ok(f"hostname n{number} && ip address add {address(number)}/24 dev eth0 && ip link set eth0 up")
            machines.append(machine)
        yield machines


def fix_errors(machine: BootedCopy) -> set[str]:
    """Run the fixes that `fofoca node check` suggests until it reports no errors, and return the errors' names."""
    fixed: set[str] = set()
    while errors := [
        load for load in json.loads(machine("fofoca node check --json").text) if load["severity"] == "error"
    ]:
        for error in errors:
            assert error["name"] not in fixed, error
            assert machine(error["fix"]).code == 0, error
            fixed.add(error["name"])
    return fixed


def form_cluster(machines: Sequence[BootedCopy]) -> None:
    """Join three machines with installed packages into an HA cluster that has the local account ana."""
    for machine in machines:
        machine.ok("useradd --uid 4321 --create-home ana")
        fix_errors(machine)
    output = machines[0].ok(f"fofoca cluster create --hosts 2 {options(1)}")
    join = re.search("fofoca cluster join .*", output)[0]
    for number, machine in enumerate(machines[1:], start=2):
        machine.ok(f"{join} {options(number)}")
    wait_for_redundancy(machines[0])
    machines[0].ok("fofoca settings set volumes/all size_max=1G")


def wait_for_redundancy(machine: BootedCopy) -> None:
    wait_for_output(machine, "fofoca cluster --json", '"hosts_that_may_be_lost": 1')


def wait_for_output(machine: BootedCopy, command: str, text: str) -> None:
    try:
        eventually(f"`{command}` prints {text}", lambda: text in machine(command).text, TIMEOUT_S)
    except AssertionError as error:
        error.add_note(machine(f"{command}; journalctl --unit fofoca --lines 20").text)
        raise


def executable_of(machine: BootedCopy, name: str) -> str:
    """Return the path of the only running program with this name."""
    return machine.ok(f"readlink /proc/$(pgrep --exact {name})/exe").strip()


def deploy_web_server(machine: BootedCopy, name: str) -> None:
    """Deploy a service that serves its name at https://NAME.example."""
    server = f"sh -c 'echo I am {name} >/tmp/index.html; exec httpd -f -p 8080 -h /tmp'"
    machine.ok(f"fofoca service deploy {name} {SMALL_CONTAINER} --ingress {name}.example:8080 -- {server}")


def wait_for_https(machine: BootedCopy, name: str) -> None:
    """Wait until this machine's ingress serves a service of `deploy_web_server`, with a certificate of /tmp/ca.crt."""
    request = f"curl -sS --cacert /tmp/ca.crt --resolve {name}.example:443:127.0.0.1 https://{name}.example"
    wait_for_output(machine, f"fofoca ingress certificate show >/tmp/ca.crt && {request}", f"I am {name}")


def in_volume(machine: BootedCopy, command: str) -> str:
    """Run a shell command in a container that has the volume `data` at /data."""
    return machine.ok(f"fofoca run {SMALL_CONTAINER} --volume data:/data -- sh -c '{command}' 2>/dev/null")
