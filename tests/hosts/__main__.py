"""Boot emulated Debian hosts, and use them from the shell. Requires root.

The hosts n1, n2 and n3 keep running until `down`. The directory user is ana@corp.example.
"""

import argparse
import os
import sys

from tests.hosts.images import RELEASES, BuildError, Image
from tests.hosts.machines import CGROUP_V1, HOSTS_MAX, Host, Site, on_each


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(prog="python -m tests.hosts", description=__doc__)
    top.add_argument("--site", default="shell", help="the name of this set of hosts (default: shell)")
    commands = top.add_subparsers(dest="action", required=True)
    build = commands.add_parser("build", help="only build and cache the hosts' disk and the working tree's package")
    build.add_argument("--debian", choices=RELEASES, default="13")
    up = commands.add_parser("up", help="boot new hosts, and install the working tree's package on each")
    up.add_argument("--hosts", type=int, choices=range(1, HOSTS_MAX + 1), default=1)
    up.add_argument("--debian", choices=RELEASES, default="13")
    up.add_argument("--bare", action="store_true", help="only copy the package to /root")
    up.add_argument("--checkout", action="store_true", help="give n1 the working tree in /root/fofoca")
    up.add_argument("--cgroup-v1", action="store_true", help="boot with cgroup v1, which requires --debian 12")
    run = commands.add_parser("run", help="run a shell command on a host, or open a shell")
    run.add_argument("--user", default="root")
    run.add_argument("host")
    run.add_argument("words", nargs=argparse.REMAINDER, metavar="COMMAND")
    commands.add_parser("sync", help="copy changed Python files to all hosts, and restart their agents")
    commands.add_parser("install", help="build the working tree's package, and install it on all hosts")
    commands.add_parser("cut", help="cut a host's power").add_argument("host")
    commands.add_parser("boot", help="switch a host on again").add_argument("host")
    commands.add_parser("reboot", help="reboot a host cleanly").add_argument("host")
    commands.add_parser("down", help="stop all hosts and delete their disks")
    return top


def main() -> None:
    options = parser().parse_args()
    site = Site(options.site)
    if os.geteuid() != 0:
        sys.exit("Emulated hosts require root, because their network is in a network namespace.")
    if options.action == "down":
        site.down()
    elif options.action == "build":
        image = Image(options.debian)
        image.disk()
        image.package()
    elif options.action == "up":
        if options.cgroup_v1 and options.debian != "12":
            sys.exit("--cgroup-v1 requires --debian 12, because later kernels have no v1 memory controller.")
        kernel_options = CGROUP_V1 if options.cgroup_v1 else ""
        hosts = site.up(options.debian, options.hosts, checkout=options.checkout, kernel_options=kernel_options)
        package = site.image.package()
        on_each(hosts, lambda host: host.upload_package(package) if options.bare else host.install(package))
    elif not site.hosts:
        sys.exit(f"The site {options.site} has no hosts. Boot them with: python -m tests.hosts up")
    elif options.action == "install":
        package = site.image.package()
        on_each(site.hosts, lambda host: host.install(package))
    elif options.action == "sync":
        for host, changed in zip(site.hosts, on_each(site.hosts, Host.copy_code), strict=True):
            print(f"{host.name}: {len(changed)} files changed")
    else:
        control_host(site, options)


def control_host(site: Site, options: argparse.Namespace) -> None:
    hosts = {host.name: host for host in site.hosts}
    host = hosts.get(options.host) or sys.exit(f"There is no host {options.host}. The hosts are {', '.join(hosts)}.")
    if options.action == "run":
        command = host.ssh(" ".join(options.words), options.user, *(["-t"] if sys.stdin.isatty() else []))
        os.execvp(command[0], command)
    {"cut": host.cut_power, "boot": host.boot, "reboot": host.reboot}[options.action]()


if __name__ == "__main__":
    try:
        main()
    except (AssertionError, BuildError) as error:
        sys.exit(str(error))
