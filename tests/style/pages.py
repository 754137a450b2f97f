"""Find the manual's anchors, and the pages that released programs name."""

import re
import subprocess
from collections import Counter
from pathlib import Path

from tests.upgrade.released import COMMITS

ROOT = Path(__file__).parents[2]
INSTALLED_PAGE = re.compile(r"/usr/share/doc/fofoca/([\w/-]+\.md)")


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as code hosting sites generate them."""
    seen: Counter[str] = Counter()
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    names = set()
    for heading in re.findall(r"^#+ +(.+)$", text, re.MULTILINE):
        shown = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
        name = re.sub(r"[^\w\- ]", "", shown).replace(" ", "-")
        names.add(f"{name}-{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return names


def git(*arguments: str) -> str:
    return subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, text=True, check=True).stdout


def released_installed_pages() -> set[str]:
    """Return the pages that released packages name, relative to the installed manual."""
    return set(INSTALLED_PAGE.findall(git("grep", "-h", "/usr/share/doc/fofoca/", *COMMITS, "--", "packaging")))
