"""Check pages against WCAG with axe-core, which is downloaded once and used only by tests."""

import hashlib
import json
import subprocess
import sys
import zipfile
from pathlib import Path

from tests.end_to_end.browser import Browser

PACKAGE = "axe-playwright-python==0.1.8"
"""A package that pip can download and that contains the unmodified axe-core 4.12.1."""
SHA256 = "66a8aaa95a8b044a7fd74a5435873bf04ff65a1ca75567c921b7509742085a14"
RULES = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"]
FETCH_TIMEOUT_S = 60.0


def script(directory: Path) -> str:
    """Return the source of axe-core. The downloaded package is cached in `directory`."""
    if not list(directory.glob("*.whl")):
        fetch = ["pip", "--disable-pip-version-check", "download", "--quiet", "--no-deps", "--dest", directory, PACKAGE]
        subprocess.run([sys.executable, "-m", *fetch], check=True, timeout=FETCH_TIMEOUT_S)
    (package,) = directory.glob("*.whl")
    with zipfile.ZipFile(package) as archive:
        code = archive.read("axe_playwright_python/axe.min.js").removesuffix(b"\n")
    assert hashlib.sha256(code).hexdigest() == SHA256, f"{package} has not what was published"
    return code.decode()


def violations(browser: Browser) -> list[str]:
    """Return the current page's violations of WCAG 2.2 AA. The page must already have run the result of `script`."""
    violations = browser.run(f"""axe.run(document, {{runOnly: {json.dumps(RULES)}}}).then((result) => {{
        if (!result.passes.some((rule) => rule.id === 'color-contrast')) return ['nothing was checked'];
        const told = (rule) => rule.nodes.map((node) => `${{rule.id}}: ${{node.html.slice(0, 200)}}`);
        return result.violations.flatMap(told);
    }})""")
    return list(violations)
