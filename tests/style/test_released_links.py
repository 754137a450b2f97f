"""The pages that a released program names in its help, errors, alerts or configuration files still exist."""

import ast
import re

from tests.style.pages import ROOT, anchors, git
from tests.upgrade.released import COMMITS

PAGE = re.compile(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?")


def printable_text(source: str) -> str:
    """Return a module's strings. The docstrings of functions count, because they can be the help of commands."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef) and ast.get_docstring(node):
            del node.body[0]
    return "\n".join(str(node.value) for node in ast.walk(tree) if isinstance(node, ast.Constant))


def test_pages_that_released_messages_name_exist() -> None:
    links = set()
    for name in git("grep", "-l", r"docs/.*\.md", *COMMITS, "--", "node", "fofoca", "packaging").split():
        text = git("show", name)
        links.update(PAGE.findall(printable_text(text) if name.endswith(".py") else text))
    assert {("docs/door.md", ""), ("docs/troubleshooting.md", "fofocanodelost")} <= links
    assert not {page for page, _ in links if not (ROOT / page).exists()}
    assert not {(page, anchor) for page, anchor in links if anchor and anchor not in anchors(ROOT / page)}


def test_every_page_is_in_the_index_or_forwards_to_another() -> None:
    index = (ROOT / "docs/index.md").read_text()
    site = (ROOT / "mkdocs.yml").read_text()
    for page in (ROOT / "docs").rglob("*.md"):
        name = str(page.relative_to(ROOT / "docs"))
        if name != "index.md" and f"]({name})" not in index:
            assert "This page has moved to [" in page.read_text(), name
            assert f"  /{name}\n" in site, name
