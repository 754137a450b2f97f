"""Imports follow the layer order, and the state machine packages stay pure."""

import ast
import re
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from scheduler import Scheduler
from scheduler.model.config import SchedulerConfig
from tests.style import client_code
from tests.style.syntax import all_nodes, imports, parsed

ROOT = Path(__file__).parents[2]
PACKAGES = ("scheduler", "cluster", "sim", "node", "fofoca_cli", "fofoca")
MAY_IMPORT = {
    "scheduler": set(),
    "cluster": set(),
    "sim": {"scheduler", "cluster"},
    "node": {"scheduler", "cluster", "fofoca"},
    "fofoca": set(),
    "fofoca_cli": {"scheduler", "cluster", "sim", "fofoca", "node"},
}  # fmt: skip
ONLY_HERE_SIM = "node/driver/start_forecasts.py"
# A subpackage may import only from those to its left. "." stands for its other modules.
ORDER = {
    "scheduler": """model < core < migrations | overcommit < placement < settings < queue | home | executor < sites
        < services < schedules | rebalance | power < components | snapshot < queries < .""",
    "cluster": "gossip < . < replication | store | problems",
    "sim": ". < gossip < replay < traces < results < checks < faults < agents < planning < purchase",
    "node": """base < host < security < config < peers < store < files | history | network < images < volumes
        < ledger | containers | version < driver < operations < gateway | problems < api < agent < features""",
    "fofoca_cli": "base < lab < support < slurm < .",
    "node/base": ". < notation < http",
    "node/peers": "joining | events",
    "node/ledger": "sqlite | etcd < managed_etcd",
    "node/containers": "runtime < allocations",
    "node/features": "backup | console | ingress",
    "node/gateway": "sites < proxy",
    "fofoca_cli/slurm": ". < options < output | site_import < commands",
    "node/api": """schema < framework < storage | tasks < jobs < workloads < cluster | operations""",
}
# These directories belong to the `fofoca` command, whose other modules are directly in its package.
COMMAND_PARTS = {f"fofoca_cli/{name}" for name in ("commands", "compose", "lxc_import", "options", "sim")}
MODULE_NAME = re.compile(rf"({'|'.join(PACKAGES)})(\.\w+)+(:\w+)?")
# The modules that these files name are not loaded by their code.
NOT_USED = {
    ("node/host/public_programs.py", "fofoca_cli.slurm.commands.program"),  # It is written into the installed scripts.
    # These start the `fofoca` command as a program.
    ("node/host/public_programs.py", "fofoca_cli"),
    ("fofoca_cli/lab/configuration.py", "fofoca_cli"),
    ("fofoca_cli/lab/demo.py", "fofoca_cli"),
    ("node/features/console/what_if_runs.py", "fofoca_cli.what_if_child"),
}
PRIVATE_STATE = {"_parts", "_home", "_stored_usage", "_events", "_messages", "_seed"}
PURE = ("scheduler", "cluster")
# Modules that provide time, randomness or I/O.
IMPURE_NAMES = """asyncio fcntl http httpx logging multiprocessing os pathlib psutil secrets select selectors signal
socket ssl subprocess sys tempfile threading time trio urllib"""
IMPURE = frozenset(IMPURE_NAMES.split())
UNIX_MODULES = {"fcntl", "grp", "posix", "pty", "pwd", "resource", "syslog", "termios", "tty"}
NEEDS_LINUX = (
    *(f"node/{name}/" for name in ("host", "peers", "network", "ledger", "containers", "driver", "gateway")),
    "node/features/",
    "fofoca_cli/lab/",
    *(
        "node/base/processes.py",
        "node/base/affinity.py",
        "fofoca_cli/support/server/",
        "fofoca_cli/slurm/agent_client.py",
    ),
)
PORTABLE = {"node/host/errors.py", "node/host/slurm_commands.py", "fofoca_cli/lab/layout.py"}
ONLY_USERS = {
    "httpx": {
        "node/features/ingress/renewal_info.py",
        "node/images/registry/client.py",
        "node/base/http/outbound.py",
        "node/base/http/tunnel.py",
        "node/agent/notify/web.py",
        "node/ledger/etcd/connection.py",
        "fofoca/transport/async_agents.py",
    }
}


def modules(package: str) -> list[Path]:
    return sorted((ROOT / package).rglob("*.py"))


def used_modules(path: Path) -> list[tuple[int, str]]:
    """Return the imports, and the modules that strings name for a late import or for a child process."""
    found = list(imports(path))
    for node in all_nodes(path):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and MODULE_NAME.fullmatch(node.value):
            name = node.value.partition(":")[0]
            location = ROOT / name.replace(".", "/")
            if location.with_suffix(".py").exists() or (location / "__init__.py").exists():
                found.append((node.lineno, name))
    return [(line, name) for line, name in found if (path.relative_to(ROOT).as_posix(), name) not in NOT_USED]


@pytest.mark.parametrize("package", PACKAGES)
@pytest.mark.slow
def test_packages_import_in_one_direction(package: str) -> None:
    violations = []
    for path in modules(package):
        relative_path = path.relative_to(ROOT).as_posix()
        allowed = MAY_IMPORT[package] | {package}
        if relative_path.startswith(ONLY_HERE_SIM):
            allowed |= {"sim"}
        for line, name in used_modules(path):
            top = name.split(".")[0]
            if top in PACKAGES and top not in allowed:
                violations.append(f"{relative_path}:{line} imports {name}")
            if top in ("tests", "benchmarks"):
                violations.append(f"{relative_path}:{line} imports {name}")
    assert not violations


def child_of(parent: str, module: str) -> str | None:
    """Return the subdirectory of `parent` that holds a module, "." if it is directly in `parent`, or None.

    A module that has a layer of its own counts as a subdirectory.
    """
    path = module.replace(".", "/")
    if not path.startswith(f"{parent}/"):
        return None
    child = path.removeprefix(f"{parent}/").split("/")[0]
    if f"{parent}/{child}" in COMMAND_PARTS:
        return "."
    return child if child in ranks(parent) or (ROOT / parent / child / "__init__.py").exists() else "."


def ranks(parent: str) -> dict[str, int]:
    """Return the layer of each subdirectory. Directories in the same layer may not import each other."""
    return {child.strip(): rank for rank, layer in enumerate(ORDER[parent].split("<")) for child in layer.split("|")}


@pytest.mark.parametrize("parent", ORDER)
def test_directories_import_only_from_lower_layers(parent: str) -> None:
    order = ranks(parent)
    violations = []
    for path in modules(parent):
        relative_path = path.relative_to(ROOT).as_posix()
        if relative_path == f"{parent}/__init__.py":
            continue
        importer = child_of(parent, relative_path.removesuffix(".py"))
        assert importer == "." or importer in order, f"{relative_path}: add the directory {importer} to ORDER"
        for line, name in used_modules(path):
            imported = child_of(parent, name)
            if importer in order and imported in order and importer != imported and order[imported] >= order[importer]:
                violations.append(f"{relative_path}:{line} imports {name}, but {imported}/ is not below {importer}/")
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize("package", PURE)
def test_pure_packages_import_no_clock_randomness_or_io(package: str) -> None:
    violations = [
        f"{path.relative_to(ROOT)}:{line} imports {name}"
        for path in modules(package)
        for line, name in imports(path)
        if name.split(".")[0] in IMPURE
    ]
    assert not violations


@pytest.mark.parametrize("package", PURE)
def test_pure_packages_use_only_injected_randomness(package: str) -> None:
    """`random.Random` is allowed as a type and as a seeded stream. The module's functions share hidden global state."""
    violations = []
    for path in modules(package):
        for node in all_nodes(path):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.value, ast.Name)
                and node.value.id == "random"
                and node.attr != "Random"
            ):
                violations.append(f"{path.relative_to(ROOT)}:{node.lineno} random.{node.attr}")
    assert not violations


def test_only_the_commands_for_backups_import_a_feature() -> None:
    """They read backup files and write a data directory, without an agent. The layers cover the agent's modules."""
    imported = {name for path in modules("fofoca_cli") for _, name in imports(path) if name.startswith("node.features")}
    assert {name.split(".")[2] for name in imported} == {"backup"}


def test_http_client_library_has_few_importers() -> None:
    for library, users in ONLY_USERS.items():
        importers = {
            path.relative_to(ROOT).as_posix()
            for package in PACKAGES
            for path in modules(package)
            for _, name in imports(path)
            if name.split(".")[0] == library
        }
        assert importers <= users


def test_cli_startup_imports_nothing_heavy() -> None:
    """Modules that every command loads must import heavy libraries lazily."""
    heavy = {"rich", "trio", "httpx", "msgspec", "cryptography", "starlette", "psutil", "asyncio"}
    light = [
        ROOT / "fofoca" / "__init__.py",
        *(path for path in (ROOT / "fofoca" / "transport").glob("*.py") if path.name != "async_agents.py"),
        ROOT / "node" / "base" / "notation" / "quantities.py",
        ROOT / "node" / "base" / "errors.py",
    ]
    light += (path for path in (ROOT / "fofoca_cli").rglob("*.py") if path.parent.name not in ("lab", "server"))
    light.append(ROOT / "fofoca_cli" / "lab" / "state.py")
    # Only the commands that run operations load these, and operations are msgspec structs.
    operating = {"operation.py", "operating.py", "deployment.py", "compose_project.py"}
    violations = []
    for path in (file for file in light if file.name not in operating):
        for node in parsed(path).body:
            if getattr(node, "is_lazy", False):
                continue
            names = (
                [alias.name for alias in node.names]
                if isinstance(node, ast.Import)
                else [node.module or ""]
                if isinstance(node, ast.ImportFrom)
                else []
            )
            violations += [f"{path.relative_to(ROOT)} imports {name}" for name in names if name.split(".")[0] in heavy]
    assert not violations


@pytest.mark.slow
def test_client_reaches_nothing_that_needs_linux() -> None:
    """Code that needs Linux follows `require_linux` or a test of the system. `make check-systems` checks the calls."""
    violations = []
    for path, chain in client_code.client_modules().items():
        name = client_code.relative(path)
        if name.startswith(NEEDS_LINUX) and name not in PORTABLE and path.name != "__init__.py":
            violations.append(" -> ".join(map(client_code.relative, chain)))
        imported = {module.split(".")[0] for module in client_code.imported_names(path)}
        if name != "fofoca/local_system.py":
            violations += [f"{name} imports {module}" for module in imported & UNIX_MODULES]
    assert not violations, "\n".join(violations[:20])


def import_graph(package: str) -> dict[str, set[str]]:
    """Map each module of a package to the package's modules that it imports.

    Lazy imports count too.
    """
    paths = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
        for path in modules(package)
    }
    needs = {}
    for name, path in paths.items():
        wanted = set()
        for node in all_nodes(path):
            if isinstance(node, ast.Import):
                wanted |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                submodules = (f"{node.module}.{alias.name}" for alias in node.names)
                wanted |= {submodule if submodule in paths else node.module or "" for submodule in submodules}
        needs[name] = wanted & paths.keys() - {name}
    return needs


@pytest.mark.parametrize("package", PACKAGES)
def test_no_import_cycles(package: str) -> None:
    """A lazy import only hides a cycle. Move the shared code to a lower module."""
    try:
        TopologicalSorter(import_graph(package)).prepare()
    except CycleError as error:
        pytest.fail(" -> ".join(error.args[1]))


def test_agent_does_not_reach_into_the_scheduler() -> None:
    """The agent uses events, actions and queries. Only the simulator's checkers may inspect the components."""
    violations = []
    for path in modules("node"):
        lines = [line for line, name in imports(path) if name.startswith("scheduler.components")]
        for node in all_nodes(path):
            if isinstance(node, ast.Attribute) and node.attr in PRIVATE_STATE and ast.unparse(node.value) != "self":
                lines.append(node.lineno)
        violations += [f"{path.relative_to(ROOT)}:{line}" for line in lines]
    assert not violations


def test_scheduler_exposes_none_of_its_components() -> None:
    machine = Scheduler(SchedulerConfig(), "n1", 1, 1, 0)
    data = {name for name, value in vars(machine).items() if not callable(value)}
    assert data - PRIVATE_STATE == {"config", "counts", "encoder", "node", "object_tables"}
