"""Tests for serving the console's files: content types, the content security policy, ETags and path traversal."""

import re
from pathlib import Path

import httpx
import pytest
from starlette.routing import Router

from node.features.console.serving import PAGE, PREFIX, TYPES, routes
from scheduler.placement import requirements

FILES = sorted(path.relative_to(PAGE).as_posix() for path in PAGE.rglob("*") if path.is_file())
SCRIPTS = [name for name in FILES if name.endswith(".js")]


def client() -> httpx.AsyncClient:
    transport = httpx.ASGITransport(app=Router(list(routes())))
    return httpx.AsyncClient(transport=transport, base_url="http://n")


@pytest.mark.parametrize("name", FILES)
async def test_every_file_has_content_type_and_security_policy(name: str) -> None:
    async with client() as browser:
        response = await browser.get(PREFIX + name)
    assert response.status_code == 200
    assert response.content == (PAGE / name).read_bytes()
    assert response.headers["content-type"] == TYPES[Path(name).suffix]
    assert response.headers["x-content-type-options"] == "nosniff"
    policy = dict(part.split(" ", 1) for part in response.headers["content-security-policy"].split("; "))
    assert policy["default-src"] == "'none'"
    assert policy["script-src"] == policy["style-src"] == policy["connect-src"] == "'self'"
    assert policy["frame-ancestors"] == "'none'"
    assert policy["require-trusted-types-for"] == "'script'"
    assert "unsafe" not in response.headers["content-security-policy"]


async def test_root_redirects_to_console() -> None:
    async with client() as browser:
        for path in ("/", "/console"):
            response = await browser.get(path)
            assert (response.status_code, response.headers["location"]) == (307, PREFIX)
        assert (await browser.get(PREFIX)).content == (PAGE / "index.html").read_bytes()


async def test_cached_file_returns_304() -> None:
    async with client() as browser:
        first = await browser.get(PREFIX + "main.js")
        tag = first.headers["etag"]
        for known in (tag, f'"other", W/{tag}'):
            again = await browser.get(PREFIX + "main.js", headers={"if-none-match": known})
            assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", tag)
        changed = await browser.get(PREFIX + "main.js", headers={"if-none-match": '"other"'})
        assert changed.status_code == 200
        assert (await browser.head(PREFIX + "main.js")).headers["etag"] == tag


@pytest.mark.parametrize(
    "path",
    [
        *("../serving.py", "%2e%2e/serving.py", "..%2fserving.py", "views/../../serving.py", "..\\serving.py"),
        *("/etc/passwd", "%2fetc%2fpasswd", "views", "views/", "main.js%00", "index.html/"),
    ],
)
async def test_path_traversal_is_rejected(path: str) -> None:
    async with client() as browser:
        response = await browser.request("GET", httpx.URL("http://n", raw_path=(PREFIX + path).encode()))
    assert response.status_code == 404


async def test_post_is_not_allowed() -> None:
    async with client() as browser:
        assert (await browser.post(PREFIX + "main.js")).status_code == 405


async def test_console_needs_no_token_but_api_does(fake_node) -> None:
    async with fake_node.client(user=None) as browser:
        assert (await browser.get(PREFIX)).status_code == 200
        assert (await browser.get("/v1/jobs")).status_code == 401


def test_page_has_no_external_resources_or_dynamic_markup() -> None:
    for name in FILES:
        text = (PAGE / name).read_text().replace("http://www.w3.org/2000/svg", "")
        assert not re.search(r"https?://|//[a-z]+\.[a-z]", text), name
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|eval\(|new Function", text), name
    page = (PAGE / "index.html").read_text()
    assert not re.search(r"\son[a-z]+=|\sstyle=|<script(?! type=\"module\" src=)|<style", page)


def test_console_collapses_exactly_the_built_in_labels() -> None:
    listed = (PAGE / "nodes.js").read_text().partition("BUILT_IN_LABELS = [")[2].partition("]")[0]
    names = set(re.findall(r"'([^']+)'", listed))
    assert requirements.operator_labels(dict.fromkeys(names, "")) == {}
    assert names >= {*requirements.MEASURED_LABELS, *requirements.MISSING_GRANTS}


def test_every_script_import_exists() -> None:
    for name in SCRIPTS:
        for wanted in re.findall(r"from '(\.[^']+)'", (PAGE / name).read_text()):
            assert ((PAGE / name).parent / wanted).is_file(), f"{name} imports {wanted}"


@pytest.mark.parametrize("name", SCRIPTS)
def test_scripts_are_small_and_start_with_comment(name: str) -> None:
    lines = (PAGE / name).read_text().splitlines()
    assert lines[0].startswith("// ")
    assert len(lines) < 250
    assert max(map(len, lines)) <= 200
