"""Assemble the tree of files that all formats install."""

import gzip
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from node.containers.runtime import command_launcher
from tools.generate import manual_page
from tools.packages import interpreter, lxc, native, pmix
from tools.packages.common import (
    CHECKOUT,
    DOCUMENTATION,
    LICENCES,
    PACKAGING,
    PREFIX,
    cached,
    copy,
    link_tree,
    remove,
    run,
    write,
)

REQUIREMENTS = CHECKOUT / "requirements/run.txt"
WHEEL_PLATFORMS = ("manylinux2014_x86_64", "manylinux_2_17_x86_64", "manylinux_2_28_x86_64")
WHEEL_OPTIONS = ("--only-binary=:all:", *(f"--platform={name}" for name in WHEEL_PLATFORMS))
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
FORMER_PYTHONS = ("python3.11", "python3.12", "python3.13", "python3.14")
"""The interpreters of earlier packages. The files that `fofoca slurm install` wrote contain paths with these names."""
HOST_FILES = {
    # The copy in /etc is no conffile. `fofoca cluster` rewrites it, and dpkg would ask about that at each upgrade.
    "agent.toml": "usr/share/fofoca/agent.toml",
    "network-manager.conf": "usr/lib/NetworkManager/conf.d/50-fofoca.conf",
    "sysctl.conf": "usr/lib/sysctl.d/10-fofoca.conf",
}
MONITORING_FILES = ("prometheus/fofoca.rules.yml", "prometheus/prometheus.yml", "grafana/fofoca.json")
LOAD_PROGRAMS = "import sys; sys.path.append(sys.argv[1]); import node.agent.agent, fofoca.functions.executor"


@dataclass(frozen=True)
class Tree:
    root: Path

    @property
    def library(self) -> Path:
        return self.root / PREFIX / interpreter.STANDARD_LIBRARY / "site-packages"

    @property
    def version(self) -> str:
        (metadata,) = self.library.glob("fofoca-*.dist-info")
        return metadata.stem.removeprefix("fofoca-")

    @property
    def pam_module(self) -> Path:
        (module,) = self.library.glob("node/containers/runtime/pam_fofoca-*")
        return module


def assemble(root: Path) -> Tree:
    """Assemble the tree with its own Python and programs."""
    tree = Tree(root)
    python_layer = interpreter.layer()
    _add_modules(tree, python_layer / PREFIX / "bin/python3")
    for layer in (python_layer, lxc.layer(), native.programs_layer(), native.helpers_layer(), pmix.layer()):
        link_tree(layer, root)
    run("chmod", "-R", "u=rwX,go=rX", root)  # conda-forge's files are writable by their group.
    _add_former_paths(tree)
    _add_host_files(tree)
    _add_documentation(tree)
    return tree


def _add_modules(tree: Tree, python: Path) -> None:
    """Add Fofoca and its libraries, compiled to bytecode by `python`."""
    installed_path = Path("/", tree.library.relative_to(tree.root))

    def install(directory: Path, *arguments: str | Path) -> None:
        run(*PIP, *arguments, "--no-compile", "--no-deps", "--target", directory)
        remove(directory / "bin")
        run(python, "-I", "-m", "compileall", "-q", "-s", directory, "-p", installed_path, directory)
        run("chmod", "-R", "u=rwX,go=rX", directory)

    def install_libraries(directory: Path) -> None:
        install(directory, "--python", python, "install", *WHEEL_OPTIONS, "--require-hashes", "-r", REQUIREMENTS)

    try:
        remove(CHECKOUT / "build")  # setuptools would package the deleted modules that remain there.
        install(tree.library, "install", "--no-build-isolation", CHECKOUT)
    finally:
        remove(CHECKOUT / "build")
    link_tree(cached("libraries", [REQUIREMENTS, interpreter.NAME, WHEEL_OPTIONS], install_libraries), tree.library)
    # The bundled Python lacks some modules of the standard library.
    run(python, "-I", "-B", "-c", LOAD_PROGRAMS, tree.library)


def _add_former_paths(tree: Tree) -> None:
    prefix = tree.root / PREFIX
    (prefix / "bin/python3.13").symlink_to(interpreter.NAME)
    for python in FORMER_PYTHONS:
        copy(PACKAGING / "host/former-python", prefix / f"lib/{python}/site-packages/node/__init__.py")


def _add_command(tree: Tree) -> None:
    """Add /usr/bin/fofoca and its launcher, which runs Python with -I and -S."""
    launcher = f"{PREFIX}/bin/{command_launcher.FILE_NAME}"
    (compiled,) = tree.library.glob("node/containers/runtime/command-*")
    copy(compiled, tree.root / launcher, 0o755)
    lines = (
        f"#!/{launcher} /{PREFIX}/bin/python3",
        "import sys",
        f'sys.path.append("/{tree.library.relative_to(tree.root)}")',
        "from fofoca_cli import main",
        "main()",
    )
    write(tree.root / "usr/bin/fofoca", "\n".join(lines) + "\n", 0o755)


def _add_host_files(tree: Tree) -> None:
    _add_command(tree)
    for name, target in HOST_FILES.items():
        copy(PACKAGING / "host" / name, tree.root / target)
    for name in MONITORING_FILES:
        copy(PACKAGING / name, tree.root / "usr/share/fofoca" / name)
    for unit in CHECKOUT.glob("node/peers/joining/*.service"):
        text = unit.read_text().replace("/usr/local/bin/fofoca", "/usr/bin/fofoca")
        write(tree.root / "usr/lib/systemd/system" / unit.name, text)


def _add_documentation(tree: Tree) -> None:
    python = (tree.root / PREFIX / "bin/python3", "-I")
    write(tree.root / "usr/share/man/man1/fofoca.1.gz", gzip.compress(manual_page.page().encode(), mtime=0))
    completion = run(*python, tree.root / "usr/bin/fofoca", "completion", "bash")
    write(tree.root / "usr/share/bash-completion/completions/fofoca", completion)
    pages = tree.root / DOCUMENTATION
    for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md", "LICENSE"):
        copy(CHECKOUT / name, pages / name)
    for name in ("docs", "examples"):
        shutil.copytree(CHECKOUT / name, pages / name, ignore=shutil.ignore_patterns("__pycache__"))
    run("chmod", "-R", "u=rwX,go=rX", pages)
    write(tree.root / LICENCES / "VERSIONS", _version_list(tree))
    copy(PACKAGING / "host/NOTICE", tree.root / LICENCES / "NOTICE")


def _version_list(tree: Tree) -> str:
    programs = [f"{path.parent.name} {path.read_text()}" for path in tree.root.glob(f"{LICENCES}/*/VERSION")]
    libraries = [f"{path.stem.replace('-', ' ')} (Python library)\n" for path in tree.library.glob("*.dist-info")]
    return "".join((*sorted(programs), *sorted(libraries)))
