"""A sealed stand-in for the internet, in which `fofoca lab up --online` is tested.

Two network namespaces share one link, and have no other. The "internet" runs a DNS server, a registry that answers as
Docker Hub, and a package index that answers as PyPI. The "machine" runs the commands under test. It trusts the servers'
certificate authority, and has a DNS stub on loopback, as with systemd-resolved.

The registry has `nginx`, which is busybox's web server with a welcome page. The index has uv and `demo-package`. As
root, this runs any command on the machine, and removes the world and its lab when the command exits:

    python -m tests.end_to_end.outside_world [--wheels DIRECTORY] [--image NAME:TAG=ROOTFS.tar] -- bash
"""

import argparse
import importlib.metadata
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from fofoca_cli.lab.host_process import enter_network, set_network
from node.images.busybox import build_busybox_rootfs
from tests.end_to_end.command_line import FOFOCA, TIMEOUT_FACTOR, eventually
from tests.node.images.docker_registry import DockerRegistry
from tests.node.images.packing import configuration

PROGRAMS = ("slirp4netns", "dnsmasq", "docker-registry", "openssl", "curl")
MACHINE_ADDRESS = "203.0.113.1"
DNS_ADDRESS = "203.0.113.2"
HUB_ADDRESS = "203.0.113.3"
INDEX_ADDRESS = "203.0.113.4"
STUB_ADDRESS = "127.0.0.53"
# Importing pip here would replace this process's logger class.
_PRINT_INDEX = "from pip._internal.models.index import PyPI; print(PyPI.netloc)"
INDEX_NAME = subprocess.check_output([sys.executable, "-c", _PRINT_INDEX], text=True).strip()
"""The installers' default index, so that the tests need no setting that a new user lacks."""
NAMES = {"registry-1.docker.io": HUB_ADDRESS, INDEX_NAME: INDEX_ADDRESS}
PAGE = "<title>Welcome to nginx!</title>\n"
INHERITED_VARIABLES = ("PATH", "TERM", "LANG", "HOME", "PYTHONPATH")
"""All others are dropped, because they can select proxies, package indexes and certificate authorities."""
MOUNT_FILES = """
mount --bind "$0/resolv.conf" /etc/resolv.conf
mount --bind "$0/hosts" /etc/hosts
mount --bind "$0/certs" /etc/ssl/certs
for file in /etc/pip.conf /etc/uv/uv.toml; do [ ! -e $file ] || mount --bind "$0/empty" $file; done
echo ready
exec cat
"""


class QuietFiles(SimpleHTTPRequestHandler):
    def log_message(self, *arguments):
        pass


class OutsideWorld:
    """The namespaces and servers. Use `outside_world` to create them."""

    def __init__(self, lab: str, directory: Path, cleanup: ExitStack) -> None:
        self.machine = f"fofoca-{lab}-machine"
        self.internet = f"fofoca-{lab}-internet"
        self.environment = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
        self.environment["FOFOCA_LAB"] = lab
        self._directory = directory
        self._cleanup = cleanup
        self._make_network()
        self._make_certificates()
        self._start_dns()
        self._start_registry()
        self._start_index()
        self._machine_pid = self._start_machine()
        cleanup.callback(self.run, FOFOCA, "lab", "down")

    def command(self, *words: object, directory: Path | None = None) -> list[str]:
        """Return the command line that runs a command on the machine."""
        enter = ["nsenter", f"--target={self._machine_pid}", "--net", "--mount"]
        return [*enter, "env", f"--chdir={directory or Path.cwd()}", *map(str, words)]

    def run(self, *words: object, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*words, directory=directory),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=240 * TIMEOUT_FACTOR,
            check=False,
        )

    def output(self, *words: object, directory: Path | None = None) -> str:
        """Run a command that must succeed on the machine, and return its stdout."""
        done = self.run(*words, directory=directory)
        assert done.returncode == 0, f"{words}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def use_name_servers(self, *addresses: str) -> None:
        (self._directory / "resolv.conf").write_text("".join(f"nameserver {address}\n" for address in addresses))

    def add_image(self, reference: str, rootfs_tar: bytes, **config: object) -> None:
        name, _, tag = reference.partition(":")
        repository = name if "/" in name else f"library/{name}"
        with inside(self.internet):
            self._registry.push(repository, tag or "latest", configuration([rootfs_tar], **config), [rootfs_tar])

    def wheel_path(self, file_name: str) -> Path:
        """Return the path at which the index serves a wheel of this name."""
        project = re.sub(r"[_.]+", "-", file_name.partition("-")[0]).lower()
        directory = self._directory / "index/simple" / project
        directory.mkdir(parents=True, exist_ok=True)
        return directory / file_name

    def add_package(self, name: str, version: str, files: dict[str, bytes]) -> None:
        info = f"{name}-{version}.dist-info"
        with zipfile.ZipFile(self.wheel_path(f"{name}-{version}-py3-none-any.whl"), "w") as wheel:
            for path, content in files.items():
                entry = zipfile.ZipInfo(path)
                entry.external_attr = 0o100755 << 16
                wheel.writestr(entry, content)
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")

    def serve_files(self, namespace: str, address: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        """Serve the index's files at an address of one of the two namespaces."""
        with inside(namespace):
            listener = self._cleanup.enter_context(socket.create_server((address, port)))
        handler = partial(QuietFiles, directory=self._directory / "index")
        # Binding through the server would look up the address in the DNS.
        server = ThreadingHTTPServer((address, port), handler, bind_and_activate=False)
        server.socket.close()
        server.socket = tls.wrap_socket(listener, server_side=True) if tls else listener
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._cleanup.callback(server.server_close)
        self._cleanup.callback(server.shutdown)

    def _make_network(self) -> None:
        for namespace in (self.machine, self.internet):
            _ip(f"netns add {namespace}")
            self._cleanup.callback(_ip, f"netns del {namespace}")
        _ip(f"-n {self.machine} link add ff0 type veth peer name ff0 netns {self.internet}")
        _ip(f"-n {self.machine} addr add {MACHINE_ADDRESS}/24 dev ff0")
        for address in (DNS_ADDRESS, *NAMES.values()):
            _ip(f"-n {self.internet} addr add {address}/24 dev ff0")
        for namespace in (self.machine, self.internet):
            _ip(f"-n {namespace} link set lo up")
            _ip(f"-n {namespace} link set ff0 up")

    def _make_certificates(self) -> None:
        (self._directory / "certs").mkdir()
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        authority = "certs/ca-certificates.crt"
        names = ",".join(f"DNS:{name}" for name in NAMES)
        for arguments in (
            f"{request} -subj /CN=authority -keyout ca.key -out {authority} -addext keyUsage=keyCertSign",
            f"{request} -subj /CN=server -keyout server.key -out server.pem -CA {authority} -CAkey ca.key "
            f"-addext subjectAltName={names} -addext basicConstraints=CA:FALSE",
            "rehash certs",
        ):
            subprocess.run(["openssl", *arguments.split()], cwd=self._directory, capture_output=True, check=True)

    def _start(self, namespace: str, *words: object, **options) -> subprocess.Popen:
        command = ["nsenter", f"--net=/run/netns/{namespace}", *map(str, words)]
        process = subprocess.Popen(command, env=self.environment, start_new_session=True, **options)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process

    def _start_server(self, namespace: str, address: str, port: int, *words: object) -> None:
        def is_listening() -> bool:
            assert process.poll() is None, log_path.read_text()
            with inside(namespace), socket.socket() as probe:
                return probe.connect_ex((address, port)) == 0

        log_path = self._directory / f"{address}.log"
        with log_path.open("wb") as log:
            process = self._start(namespace, *words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        eventually(f"{words[0]} listens", is_listening)

    def _start_dns(self) -> None:
        dnsmasq = ("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--bind-interfaces")
        records = [f"--host-record={name},{address}" for name, address in NAMES.items()]
        for namespace, address, options in (
            (self.internet, DNS_ADDRESS, [*records, "--local=/#/"]),
            (self.machine, STUB_ADDRESS, [f"--server={DNS_ADDRESS}", "--listen-address=::1"]),
        ):
            self._start_server(namespace, address, 53, *dnsmasq, f"--listen-address={address}", *options)

    def _start_registry(self) -> None:
        """Start a registry for pushes on loopback, and one for pulls that shares its storage."""
        with inside(self.internet):
            self._registry = DockerRegistry(self._directory / "registry", 5000)
        self._cleanup.callback(self._registry.stop)
        settings = (
            f"REGISTRY_HTTP_ADDR={HUB_ADDRESS}:443",
            f"REGISTRY_HTTP_TLS_CERTIFICATE={self._directory}/server.pem",
            f"REGISTRY_HTTP_TLS_KEY={self._directory}/server.key",
        )
        serve = ("docker-registry", "serve", self._directory / "registry/config.yml")
        self._start_server(self.internet, HUB_ADDRESS, 443, "env", *settings, *serve)
        root = self._directory / "nginx"
        build_busybox_rootfs(root)
        (root / "index.html").write_text(PAGE)
        self.add_image("nginx", subprocess.check_output(["tar", "-cC", root, "."]), Cmd=["httpd", "-f", "-h", "/"])

    def _start_index(self) -> None:
        version = importlib.metadata.version("uv")
        self.add_package("uv", version, {f"uv-{version}.data/scripts/uv": Path(FOFOCA).with_name("uv").read_bytes()})
        self.add_package("demo_package", "1", {"demo_package.py": b"ANSWER = 42\n"})
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self._directory / "server.pem", self._directory / "server.key")
        self.serve_files(self.internet, INDEX_ADDRESS, 443, tls)
        self.serve_files(self.internet, INDEX_ADDRESS, 80)

    def _start_machine(self) -> int:
        """Start the process that holds the machine's private mount namespace, and return its PID."""
        self.use_name_servers(STUB_ADDRESS)
        (self._directory / "hosts").write_text("127.0.0.1 localhost\n")
        (self._directory / "empty").touch()
        words = ("unshare", "--mount", "--propagation=private", "sh", "-ec", MOUNT_FILES, self._directory)
        holder = self._start(self.machine, *words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert holder.stdout.readline() == b"ready\n"
        return holder.pid


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


@contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Create this thread's sockets and child processes in a network namespace."""
    with open("/proc/thread-self/ns/net", "rb") as original:
        enter_network(namespace)
        try:
            yield
        finally:
            set_network(original.fileno())


@contextmanager
def outside_world(lab: str) -> Iterator[OutsideWorld]:
    """Yield a world whose commands use the lab `lab`, and remove both afterwards."""
    with tempfile.TemporaryDirectory(prefix="fofoca-world.") as directory, ExitStack() as cleanup:
        yield OutsideWorld(lab, Path(directory), cleanup)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--wheels", type=Path, action="append", default=[], help="Add a directory's wheels.")
    parser.add_argument("--image", action="append", default=[], help="Add an image from an uncompressed tar archive.")
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()
    with outside_world(os.environ.get("FOFOCA_LAB") or f"w{os.getpid()}") as world:
        for directory in options.wheels:
            for wheel in directory.glob("*.whl"):
                shutil.copy(wheel, world.wheel_path(wheel.name))
        for image in options.image:
            reference, _, path = image.partition("=")
            world.add_image(reference, Path(path).read_bytes())
        return subprocess.call(world.command(*options.command), env=world.environment)


if __name__ == "__main__":
    sys.exit(main())
