"""Give an online lab the machine's outside access and DNS.

The fabric's namespace becomes the nodes' router. slirp4netns turns its packets into ordinary connections of the
machine, so the machine needs no interface, route or firewall rule.
"""

import os
import select
import shutil
import subprocess
from pathlib import Path

from fofoca_cli.lab import hosts, layout, network
from fofoca_cli.lab.errors import LabFailure, LabMisuse
from node.host import cgroups
from node.host.durable_file import read_text_or_empty
from node.network.services.service_addresses import POOL

INTERFACE = "out0"
SUBNET = "10.78.1.0/24"
NOT_FORWARDED = ("10.77.0.0/16", "10.78.0.0/23", POOL, "169.254.0.0/16")
"""The lab's own addresses, and the link-local ones, at which clouds serve a machine's credentials."""
MACHINE_RESOLV_CONF = Path("/etc/resolv.conf")
RULES = f"""
table ip fofoca {{
  chain forward {{
    type filter hook forward priority 0; policy accept;
    oifname "{INTERFACE}" ip daddr {{ {", ".join(NOT_FORWARDED)} }} reject
  }}
  chain postrouting {{
    type nat hook postrouting priority 100; policy accept;
    oifname "{INTERFACE}" masquerade
  }}
}}"""


def connect() -> None:
    """Connect the fabric to the outside. Nodes that are created afterwards use it as their router."""
    for program, package in ((layout.UPLINK_PROGRAM, layout.UPLINK_PROGRAM), ("nft", "nftables")):
        if shutil.which(program) is None:
            raise LabMisuse(f"--online needs {program}. Install the {package} package, or run `make setup`.")
    network.make_router(RULES)
    _start_slirp()
    hosts.start_dns_relay()
    path = layout.resolv_conf()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(resolv_conf(read_text_or_empty(MACHINE_RESOLV_CONF)))
    path.chmod(0o644)


def resolv_conf(machine_text: str) -> str:
    """Return the nodes' resolv.conf, which has the search domains and options of the machine's."""
    inherited = [line for line in machine_text.splitlines() if line.startswith(("search", "domain", "options"))]
    return "\n".join([f"nameserver {layout.ROUTER_ADDRESS}", *inherited, ""])


def _slirp_command(ready_fd: int) -> list[str]:
    options = ["--configure", f"--cidr={SUBNET}", "--disable-host-loopback", "--enable-seccomp"]
    options += ["--disable-dns", "--enable-sandbox"]
    target = ["--netns-type=path", str(layout.NETNS_DIRECTORY / layout.fabric()), INTERFACE]
    # The sandbox's mounts and unmounts must not propagate to the machine.
    own_mounts = ["unshare", "--mount", "--propagation=slave"]
    return [*own_mounts, layout.UPLINK_PROGRAM, *options, f"--ready-fd={ready_fd}", *target]


def _start_slirp() -> None:
    """Start slirp4netns as a daemon, and wait until it has configured its interface."""
    log_path = layout.state_directory() / "uplink.log"
    hierarchies = cgroups.detect().hierarchies
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb", buffering=0) as ready:
        with open(write_fd, "wb"), log_path.open("wb") as log:
            subprocess.run(
                ["setsid", "--fork", *_slirp_command(write_fd)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd="/",
                pass_fds=[write_fd],
                preexec_fn=lambda: hosts.join_root_cgroups(hierarchies),
                check=False,
            )
        readable, _, _ = select.select([ready], [], [], hosts.DETACH_TIMEOUT_S)
        if not readable or not ready.read(1):
            lines = read_text_or_empty(log_path).splitlines()
            raise LabFailure("Cannot start slirp4netns, which --online needs. Its output is:", lines)
