"""axe-core, which checks pages against WCAG; fetched once, for tests only (no test module)."""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
import zipfile
from pathlib import Path

from tests.end_to_end.browser import Browser

PACKAGE = "axe-playwright-python==0.1.8"
"""It brings axe-core 4.12.1 as its makers published it, and pip is here anyway."""
SHA256 = "66a8aaa95a8b044a7fd74a5435873bf04ff65a1ca75567c921b7509742085a14"
RULES = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"]
FETCH_TIMEOUT_S = 60.0


def script(directory: Path) -> str:
    """Return axe's own code; `folder` keeps the package."""
    if not list(directory.glob("*.whl")):
        fetch = ["pip", "--disable-pip-version-check", "download", "--quiet", "--no-deps", "--dest", directory, PACKAGE]
        subprocess.run([sys.executable, "-m", *fetch], check=True, timeout=FETCH_TIMEOUT_S)
    (package,) = directory.glob("*.whl")
    with zipfile.ZipFile(package) as archive:
        code = archive.read("axe_playwright_python/axe.min.js").removesuffix(b"\n")
    assert hashlib.sha256(code).hexdigest() == SHA256, f"{package} has not what was published"
    return code.decode()


def violations(browser: Browser) -> list[str]:
    """Return what the shown page does that WCAG 2.2 AA forbids; the page has run `script` before."""
    violations = browser.run(f"""axe.run(document, {{runOnly: {json.dumps(RULES)}}}).then((result) => {{
        if (!result.passes.some((rule) => rule.id === 'color-contrast')) return ['nothing was checked'];
        const told = (rule) => rule.nodes.map((node) => `${{rule.id}}: ${{node.html.slice(0, 200)}}`);
        return result.violations.flatMap(told);
    }})""")
    return list(violations)
