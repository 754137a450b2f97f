"""Take a project with PostgreSQL, Redis, gunicorn and nginx through its life cycle, on Fofoca and on Podman.

    python -m tests.end_to_end.docker.shop_scenario [--base ARCHIVE] [--engine fofoca|podman]

Run it as root against a new lab of two or more nodes. It needs `podman` and `docker-compose`. Without `--base`, it
builds the images' base with mmdebstrap. It fails if an acknowledged order is lost, or if the engines differ in a way
that `DIFFERENCES` and docs/guides/compose.md do not list.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.node.images.packing import docker_archive, entry, tar
from tests.waiting import eventually

PROJECT = Path(__file__).with_name("shop")
PODMAN_SCRIPT = Path(__file__).with_name("reference") / "podman.sh"
FOFOCA = str(Path(sys.executable).with_name("fofoca"))
PACKAGES = "postgresql-15,redis-server,nginx,gunicorn,python3-flask,python3-psycopg2,python3-redis,curl"
PATH = "PATH=/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin"
VOLUME = "shop_data"
TIMEOUT_S = 600.0
ORDER = "curl -sf -m 60 -d '' proxy/orders || printf failed; echo"

DIFFERENCES: dict[tuple[str, str], object] = {
    ("new version", "failed requests"): False,
    ("restart", "failed requests"): False,
    ("down and up", "counter"): "unchanged",
}
"""The observations in which Compose may differ, by step and name, with the value that Fofoca must have."""

Observations = dict[str, object]


def image_archives(base: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield the name and `docker save` archive of each image. Each adds one small layer to the base."""

    def image(name: str, files: dict[str, bytes], **config: Any) -> tuple[str, bytes]:
        layer = tar(entry("srv", kind=tarfile.DIRTYPE), *(entry(*file) for file in files.items()))
        environment = [PATH, "PGDATA=/var/lib/postgresql/data"]
        return name, docker_archive([base, layer], tags=(f"docker.io/library/{name}",), Env=environment, **config)

    script = {"srv/entrypoint": (PROJECT / "postgres-entrypoint.sh").read_bytes()}
    postgres = ["postgres", "-c", "listen_addresses=*"]
    yield image("shop-db:1", script, Entrypoint=["/srv/entrypoint"], Cmd=postgres, StopSignal="SIGINT")
    redis = "redis-server --appendonly yes --appendfsync always --protected-mode no --enable-debug-command local"
    yield image("shop-cache:1", {"data/.keep": b""}, Cmd=redis.split(), WorkingDir="/data", Volumes={"/data": {}})
    yield image("shop-proxy:1", {}, Cmd=["nginx", "-g", "daemon off;"], StopSignal="SIGQUIT")
    check = {"Test": ["CMD", "curl", "-sf", "localhost:8000/health"], "Interval": 2 * 10**9, "StartPeriod": 180 * 10**9}
    for version in "12":
        files = {"srv/shop.py": (PROJECT / "shop.py.txt").read_bytes(), "srv/version": version.encode()}
        command = ["gunicorn", "--bind", ":8000", "--threads", "4", "shop:app"]
        yield image(f"shop-app:{version}", files, Cmd=command, WorkingDir="/srv", User="www-data", Healthcheck=check)


class Engine:
    """Runs the project. The subclasses implement the operations that Compose does not have."""

    def __init__(self, compose: list[str], directory: Path) -> None:
        self._compose = compose
        self.directory = directory
        self.environment = {**os.environ, "VERSION": "1"}

    def run(self, *command: str, stdin: bytes = b"", check: bool = True) -> bytes:
        result = subprocess.run(
            command, input=stdin, env=self.environment, cwd=self.directory, capture_output=True, timeout=TIMEOUT_S,
            check=False,
        )  # fmt: skip
        if check and result.returncode:
            raise RuntimeError(f"{' '.join(command)} failed: {result.stderr.decode(errors='replace')[-3000:]}")
        return result.stdout

    def compose(self, *words: str, stdin: bytes = b"", check: bool = True) -> bytes:
        return self.run(*self._compose, *words, stdin=stdin, check=check)

    def repair(self) -> None:
        """Do what a user of this engine must do if the application does not respond."""

    def shell(self, service: str, script: str, stdin: bytes = b"", check: bool = True) -> bytes:
        return self.compose("exec", "-T", service, "sh", "-c", script, stdin=stdin, check=check)


class Fofoca(Engine):
    def __init__(self, directory: Path) -> None:
        super().__init__([FOFOCA, "compose"], directory)
        self.run(FOFOCA, "settings", "set", "volumes/shop-scenario", "size_max=10G")

    def load(self, name: str, archive: bytes) -> None:
        self.run(FOFOCA, "image", "import", name, "-", stdin=archive)

    def up(self, *words: str) -> None:
        self.compose("up", *words)

    def update_application(self) -> None:
        self.up("--scale", "app=2")

    def instances(self) -> int:
        return int(json.loads(self.run(FOFOCA, "service", "show", "shop-app", "--json"))["ready"])

    def restart_application(self) -> None:
        for _ in range(3):
            self.run(FOFOCA, "service", "restart", "shop-app")

    def _database_node(self) -> str:
        volumes = json.loads(self.run(FOFOCA, "volume", "ls", "--json"))
        return str(next(volume["node"] for volume in volumes if volume["name"] == VOLUME))

    def fail_host(self) -> None:
        node = self._database_node()
        self.run(FOFOCA, "lab", "kill", node, "--host")
        self.run(FOFOCA, "lab", "start", node)

    def move(self) -> None:
        node = self._database_node()
        self.run(FOFOCA, "drain", node, "--move-volumes", "--wait")
        assert self._database_node() != node, "the drain did not move the database"
        self.run(FOFOCA, "uncordon", node)

    def export_volume(self) -> bytes:
        return self.run(FOFOCA, "volume", "export", VOLUME)

    def import_volume(self, archive: bytes) -> None:
        self.run(FOFOCA, "volume", "import", VOLUME, stdin=archive)


class Podman(Engine):
    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        super().__init__(["docker-compose"], directory)
        top = directory.with_name("engine")
        self._podman = ["podman", "--root", f"{top}/root", "--runroot", f"{top}/run"]
        for _ in range(2):  # Podman's exiting processes can keep its storage mounted during the first attempt.
            cleanup.callback(subprocess.run, [PODMAN_SCRIPT, "down", top], check=False, capture_output=True)
        self.run(str(PODMAN_SCRIPT), "up", str(top))
        self.environment |= {"DOCKER_HOST": f"unix://{top}/podman.sock", "CONTAINERS_CONF": f"{top}/containers.conf"}
        stopped = threading.Event()
        checker = cleanup.enter_context(ThreadPoolExecutor(1))
        cleanup.callback(stopped.set)
        checker.submit(self._check_health, stopped)

    def _check_health(self, stopped: threading.Event) -> None:
        """Run the health checks, which Podman leaves to systemd to schedule."""
        while not stopped.wait(2.0):
            for name in self.run(*self._podman, "ps", "--quiet", "--filter", "name=db|app", check=False).split():
                self.run(*self._podman, "healthcheck", "run", name.decode(), check=False)

    def load(self, _name: str, archive: bytes) -> None:
        self.run(*self._podman, "load", stdin=archive)

    def up(self, *words: str) -> None:
        self.compose("up", "--detach", *words)

    def update_application(self) -> None:
        """Name the services, because Compose on Podman 4.3 also recreates the unchanged ones."""
        self.up("--scale", "app=2", "--no-deps", "migrate", "app")

    def repair(self) -> None:
        """Make nginx resolve `app` again, because a new container has a new address."""
        self.shell("proxy", "nginx -s reload", check=False)

    def instances(self) -> int:
        return len(self.compose("ps", "--quiet", "app").split())

    def restart_application(self) -> None:
        self.compose("restart", "--no-deps", "app")

    def fail_host(self) -> None:
        self.compose("kill")
        self.compose("start")

    def move(self) -> None:
        """Stop and start the project, because Compose has only one host."""
        self.compose("stop")
        self.compose("start")

    def export_volume(self) -> bytes:
        return self.run(*self._podman, "volume", "export", VOLUME)

    def import_volume(self, archive: bytes) -> None:
        self.compose("create")
        self.run(*self._podman, "volume", "import", VOLUME, "-", stdin=archive)


class Scenario:
    """The steps, and the orders that the application has acknowledged so far."""

    def __init__(self, engine: Fofoca | Podman) -> None:
        self._engine = engine
        self._acknowledged: set[int] = set()
        self._last: dict[str, Any] = {"counter": 0, "runs": []}
        self._failed_requests = 0

    def steps(self) -> Iterator[tuple[str, Observations]]:
        engine = self._engine
        engine.up()
        yield "deploy", self._observe()
        engine.shell("db", 'kill -QUIT "$(head -1 "$PGDATA/postmaster.pid")"', check=False)
        engine.shell("cache", "redis-cli debug segfault", check=False)
        self._state(lambda state: not set(state["runs"]) & set(self._last["runs"]))
        yield "crash", self._observe()
        engine.fail_host()
        yield "host failure", self._observe()
        engine.up("--scale", "app=2")
        yield "scale", self._observe() | {"instances": engine.instances()}
        engine.environment["VERSION"] = "2"
        with self._traffic():
            engine.update_application()
        yield "new version", self._observe() | {"failed requests": self._failed_requests > 0}
        with self._traffic():
            engine.restart_application()
        yield "restart", self._observe() | {"failed requests": self._failed_requests > 0}
        engine.move()
        yield "drain", self._observe()
        dump = engine.shell("db", "pg_dump -U postgres --clean")
        engine.shell("db", "psql -U postgres -c 'delete from orders'")
        engine.shell("db", "psql -U postgres -v ON_ERROR_STOP=1", stdin=dump)
        yield "dump and reload", self._observe()
        engine.compose("stop")
        backup = engine.export_volume()
        engine.compose("down", "--volumes")
        engine.import_volume(backup)
        engine.up()
        yield "backup and restore", self._observe()
        engine.compose("down")
        engine.up()
        yield "down and up", self._observe()

    def _state(self, condition: Callable[[dict[str, Any]], bool] = lambda _: True) -> dict[str, Any]:
        """Wait until the application responds through the proxy, with a state that meets the condition."""

        def wanted_state() -> dict[str, Any] | None:
            text = self._engine.shell("client", "curl -sf -m 10 proxy/state", check=False)
            if text and condition(state := json.loads(text)):
                return dict(state)
            self._engine.repair()
            return None

        return dict(eventually("the application responds", wanted_state, TIMEOUT_S))

    def _observe(self) -> Observations:
        """Check that no order is lost, and place more orders for the next step."""
        state = self._state()
        assert not (lost := self._acknowledged - set(state["orders"])), f"orders are lost: {sorted(lost)}"
        counter = "unchanged" if state["counter"] >= self._last["counter"] else f"reset to {state['counter']}"
        wanted = len(self._acknowledged) + 10
        while len(self._acknowledged) < wanted:
            self._record(self._engine.shell("client", f"for _ in $(seq 10); do {ORDER}; done"))
        self._last = self._state()
        return {"version": state["version"], "counter": counter}

    def _record(self, responses: bytes) -> int:
        """Store the acknowledged orders, and return the number of failed requests."""
        self._acknowledged |= {int(word) for word in responses.split() if word.isdigit()}
        return responses.count(b"failed")

    @contextmanager
    def _traffic(self) -> Generator[None]:
        """Place orders continuously while the block runs."""
        self._engine.shell("client", "touch /tmp/ordering")
        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(self._engine.shell, "client", f"while [ -e /tmp/ordering ]; do {ORDER}; done")
            try:
                yield
            finally:
                self._engine.shell("client", "rm /tmp/ordering")
        self._failed_requests = self._record(client.result())
        print(f"  {self._failed_requests} of {len(client.result().split())} requests failed", flush=True)


def run_on(name: str, base: bytes, directory: Path) -> dict[str, Observations]:
    with ExitStack() as cleanup:
        engine = Fofoca(directory) if name == "fofoca" else Podman(directory, cleanup)
        for image, archive in image_archives(base):
            engine.load(image, archive)
        cleanup.callback(engine.compose, "down", "--volumes", check=False)
        results = {}
        for step, observations in Scenario(engine).steps():
            print(f"{name}: {step}: {json.dumps(observations)}", flush=True)
            results[step] = observations
    return results


def unexpected(fofoca: dict[str, Observations], podman: dict[str, Observations]) -> Iterator[str]:
    for step, observations in fofoca.items():
        for name, value in observations.items():
            if value != (expected := DIFFERENCES.get((step, name), podman.get(step, observations)[name])):
                yield f"{step}: {name} is {value!r} on Fofoca, but {expected!r} was expected"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--base", type=Path, help="the base's root file system archive, which is built if it is absent")
    parser.add_argument("--engine", choices=("fofoca", "podman"), help="run on only one engine")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fofoca-shop.", dir="/tmp") as scratch:  # Podman rejects long paths
        directory = shutil.copytree(PROJECT, Path(scratch, "shop"))
        (directory / "password.txt").chmod(0o644)
        base = arguments.base or Path(scratch, "base.tar")
        if not base.exists():
            subprocess.run(["mmdebstrap", "--variant=essential", f"--include={PACKAGES}", "bookworm", base], check=True)
        names = [arguments.engine] if arguments.engine else ["fofoca", "podman"]
        results = {name: run_on(name, base.read_bytes(), directory) for name in names}
    problems = list(unexpected(results.get("fofoca", {}), results.get("podman", {})))
    print("\n".join(problems) or "No order was lost, and there is no unexpected difference.")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
