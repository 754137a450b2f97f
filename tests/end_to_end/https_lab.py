"""An ACME server and HTTPS clients inside a lab. Nothing here reaches beyond the lab's own nodes."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.end_to_end.command_line import CommandLine, CommandResult, eventually, stop

CURL = ("curl", "--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "30")
MAC_KEY = "dGVzdC1r" * 6


def user(lab: CommandLine, name: str) -> CommandLine:
    return CommandLine(lab.lab, {"FOFOCA_TOKEN": lab.ok("token", "create", name, "--role", "user").out.strip()})


def fetch(lab: CommandLine, node: str, url: str, root: Path, *options: object) -> CommandResult:
    """Request an HTTPS URL from the ingress of `node`, and verify its certificate against `root`."""
    return lab("lab", "exec", node, "--", *CURL, "--cacert", root, "--connect-to", "::127.0.0.1:", *options, url)


def self_signed(path: Path, name: str, curve: str = "P-256") -> Path:
    """Write a certificate and its key to one file. `name` has the form DNS:HOST or IP:ADDRESS."""
    key = ("-newkey", "ec", "-pkeyopt", f"ec_paramgen_curve:{curve}", "-nodes", "-keyout", "-")
    command = ["openssl", "req", "-x509", *key, "-subj", "/CN=test", "-addext", f"subjectAltName={name}"]
    path.write_bytes(subprocess.run(command, capture_output=True, check=True).stdout)
    return path


@contextmanager
def pebble(
    lab: CommandLine, directory: Path, validated_node: int, validity_s: int = 86_400, port: int = 14000
) -> Iterator[Path]:
    """Run Pebble on n1's loopback, make it the ingress's ACME server, and yield the root of its certificates.

    Every host name resolves to the node `validated_node`.
    """
    pem = self_signed(directory / "pebble.pem", "IP:127.0.0.1")
    addresses = {"listenAddress": f"127.0.0.1:{port}", "managementListenAddress": "127.0.0.1:15000"}
    config = {**addresses, "certificate": str(pem), "privateKey": str(pem), "httpPort": 80, "tlsPort": 443}
    config |= {"externalAccountBindingRequired": True, "externalAccountMACKeys": {"customer": MAC_KEY}}
    (directory / "pebble.json").write_text(json.dumps({"pebble": {**config, "certificateValidityPeriod": validity_s}}))
    dns = ("-dns01", "127.0.0.1:8053", "-management", "127.0.0.1:8055", "-defaultIPv4", f"10.78.0.{validated_node}")
    unused = ("-defaultIPv6", "", "-http01", "", "-https01", "", "-tlsalpn01", "")
    on_n1 = ("lab", "exec", "n1", "--")
    quick = ("env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0")
    server = ("pebble", "-config", directory / "pebble.json", "-dnsserver", "127.0.0.1:8053")
    processes = [
        lab.start(*on_n1, "pebble-challtestsrv", *dns, *unused, output=directory / "dns.log"),
        lab.start(*on_n1, *quick, *server, output=directory / "pebble.log"),
    ]
    try:
        request = (*on_n1, *CURL, "--cacert", pem, "https://127.0.0.1:15000/roots/0")
        (root := directory / "pebble-root.pem").write_text(eventually("Pebble responds", lambda: lab(*request).out))
        acme = ("--acme", f"https://127.0.0.1:{port}/dir", "--acme-root", pem, "--acme-key-id", "customer")
        CommandLine(lab.lab, {"ACME_MAC_KEY": MAC_KEY}).ok("ingress", "set", "--nodes", "n1,n2", *acme)
        yield root
    finally:
        for process in processes:
            stop(process)
