"""Wrap the tree as a .deb, an .rpm or a tarball. Each function fills `scratch`, and returns the finished file."""

import hashlib
import re
from pathlib import Path

from tools.packages import debian, pins
from tools.packages.common import CHECKOUT, DOCUMENTATION, PACKAGING, PREFIX, copy, link_tree, run, write
from tools.packages.tree import Tree

LIFECYCLE = PACKAGING / "lifecycle.sh"
TAR = ("tar", "--create", "--owner=0", "--group=0", "--numeric-owner", "--sort=name")


def deb(tree: Tree, scratch: Path, is_fast: bool) -> Path:
    root = scratch / "root"
    link_tree(tree.root, root)
    (root / "var/lib/fofoca").mkdir(parents=True)
    (root / "etc/fofoca").mkdir(mode=0o750, parents=True)
    copy(tree.pam_module, root / "usr/lib/x86_64-linux-gnu/security/pam_fofoca.so")
    copy(PACKAGING / "deb/copyright", root / DOCUMENTATION / "copyright")
    control = render(
        "deb/control",
        VERSION=tree.version,
        SIZE=run("du", "-sk", root).split()[0],
    )
    write(root / "DEBIAN/md5sums", _checksums(root))
    write(root / "DEBIAN/control", control)
    for name in ("preinst", "postinst", "prerm", "postrm"):
        write(root / "DEBIAN" / name, render(f"deb/{name}"), 0o755)
    package = scratch / f"fofoca_{tree.version}_amd64.deb"
    # gzip lets even an old dpkg run preinst, which explains why the host is not supported.
    run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z1" if is_fast else "-z6", "--build", root, package)
    return package


def _checksums(root: Path) -> str:
    """Return the list with which `dpkg --verify` checks the installed files."""
    lines = []
    for path in sorted(root.rglob("*")):
        if path.is_file() and not path.is_symlink():
            digest = hashlib.md5(path.read_bytes(), usedforsecurity=False)
            lines.append(f"{digest.hexdigest()}  {path.relative_to(root)}\n")
    return "".join(lines)


def rpm(tree: Tree, scratch: Path, is_fast: bool) -> Path:
    root = scratch / "root"
    link_tree(tree.root, root)
    copy(tree.pam_module, root / "usr/lib64/security/pam_fofoca.so", 0o755)
    spec = render(
        "rpm/fofoca.spec",
        VERSION=tree.version,
        ROOT=str(root),
        LEVEL="1" if is_fast else "12",
        LIFECYCLE=LIFECYCLE.read_text().replace("%", "%%"),
    )
    run("rpmbuild", "-bb", "--define", f"_topdir {scratch}", write(scratch / "fofoca.spec", spec))
    (package,) = scratch.glob("RPMS/*/*.rpm")
    return package


def tarball(tree: Tree, scratch: Path, is_fast: bool) -> Path:
    root = scratch / f"fofoca-{tree.version}"
    link_tree(tree.root, root)
    copy(tree.pam_module, root / "pam_fofoca.so")
    write(root / "install", render("tarball/install"), 0o755)
    write(root / PREFIX / "uninstall", render("tarball/uninstall"), 0o755)
    package = scratch / f"{root.name}-x86_64.tar.gz"  # Minimal hosts have no zstd program.
    compressor = "gzip --fast" if is_fast else "gzip"
    run(*TAR, "--use-compress-program", compressor, "--file", package, root.name, cwd=scratch)
    return package


def sources(tree: Tree, scratch: Path, is_fast: bool) -> Path:
    """Collect the sources of the GPL and LGPL parts, which are already compressed, and the script that builds LXC."""
    root = scratch / f"fofoca-{tree.version}-third-party-sources"
    for path in (*map(debian.download, pins.load(debian.SOURCE_GROUP)), pins.FILE, CHECKOUT / "tools/packages/lxc.py"):
        copy(path, root / path.name)
    archive = scratch / f"{root.name}.tar"
    run(*TAR, "--file", archive, root.name, cwd=scratch)
    return archive


def render(template: str, **values: str) -> str:
    """Return a file of packaging/ with each @NAME@ replaced."""
    values.setdefault("LIFECYCLE", LIFECYCLE.read_text())
    return re.sub(r"@([A-Z_]+)@", lambda match: values[match[1]], (PACKAGING / template).read_text())


FORMATS = {"deb": deb, "rpm": rpm, "tarball": tarball, "sources": sources}
