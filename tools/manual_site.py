"""The MkDocs hook of the manual. `make docs` also runs this file, to fetch the scripts that an offline site needs."""

import hashlib
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

CACHE = Path(sys.prefix) / "share/manual"
PACKAGES = {
    "mermaid@11.4.1": ("dist/mermaid.min.js", "ec7b61b391aaa24bf666fd20e48d0a626eeb4a95b95bc6b3016a122d7f0bc2af"),
    "iframe-worker@1.0.4": ("shim/index.js", "e8c5d12d87829c503afba01d67772ea9f4aba5b7ae57a0c98e1917711030efbb"),
}
"""The file and the archive's digest of each npm package. They draw the diagrams, and search without a web server."""


def _script(package: str) -> str:
    return f"{package.replace('@', '-')}.js"


def on_config(config: Any) -> None:
    """List the pages in the order and under the headings of docs/index.md."""
    config.nav = [{"Overview": "index.md"}]
    for section in re.split(r"(?m)^## ", Path(config.docs_dir, "index.md").read_text())[1:]:
        links = re.findall(r"\[([^]]+)\]\(([^)#]+\.md)\)", section)
        config.nav.append({section.partition("\n")[0]: [{title: page} for title, page in links]})
    config.extra["polyfills"] = [
        f"assets/{_script(package)}" for package in PACKAGES if (CACHE / _script(package)).exists()
    ]


def on_post_build(config: Any) -> None:
    for script in config.extra["polyfills"]:
        shutil.copy(CACHE / Path(script).name, Path(config.site_dir, script))


def fetch(package: str, member: str, digest: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["npm", "pack", "--silent", package], cwd=directory, check=True, stdout=subprocess.DEVNULL)
        (path,) = Path(directory).iterdir()
        if hashlib.sha256(path.read_bytes()).hexdigest() != digest:
            sys.exit(f"The npm package {package} does not have the expected digest. Check your npm registry.")
        with tarfile.open(path) as archive:
            content = archive.extractfile(f"package/{member}")
            assert content is not None
            CACHE.mkdir(parents=True, exist_ok=True)
            (CACHE / _script(package)).write_bytes(content.read())


if __name__ == "__main__":
    for name, source in PACKAGES.items():
        try:
            if not (CACHE / _script(name)).exists():
                fetch(name, *source)
        except (FileNotFoundError, subprocess.CalledProcessError) as error:
            print(f"note: cannot fetch {name} with npm, so the manual needs a network for diagrams or search: {error}")
