"""Drive a real Chromium through the DevTools protocol over two pipes."""

import base64
import json
import os
import selectors
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.waiting import eventually

BROWSER = shutil.which("chromium") or shutil.which("chromium-browser")
TIMEOUT_S = 40.0
NETWORK_CHANGED = "net::ERR_NETWORK_CHANGED"
"""Chromium's error when an IP address is added to or removed from this machine. It is not a fault of the page."""
KEYS = {"Tab": 9, "Enter": 13, "Escape": 27}


class Browser:
    """A browser with one page and a temporary profile. It can reach only the address `host`."""

    def __init__(self, *, width: int = 1280, height: int = 900, dark: bool = False, host: str = "127.0.0.1") -> None:
        assert BROWSER is not None
        self._profile = tempfile.mkdtemp(prefix="fofoca-browser-")
        commands, self._to = os.pipe()
        self._from, responses = os.pipe()
        script = f'exec 3<&{commands} 4>&{responses}; exec "$@"'
        options = ["--headless", "--no-sandbox", "--disable-gpu", "--no-first-run", "--remote-debugging-pipe"]
        options += [f"--user-data-dir={self._profile}", f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {host}"]
        options += ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
        options += [f"--window-size={width},{height}", *(["--blink-settings=preferredColorScheme=0"] if dark else [])]
        self._process = subprocess.Popen(
            ["bash", "-c", script, "bash", BROWSER, *options, "about:blank"],
            pass_fds=(commands, responses), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            start_new_session=True,
        )  # fmt: skip
        os.close(commands)
        os.close(responses)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._from, selectors.EVENT_READ)
        self._buffer = bytearray()
        self._count = 0
        self._session: str | None = None
        self.console_errors: list[str] = []
        self._dropped = 0
        self._attach()

    def __enter__(self) -> Browser:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(timeout=20)
        self._selector.close()
        os.close(self._to)
        os.close(self._from)
        eventually(f"{self._profile} is removed", self._remove_profile)

    def _remove_profile(self) -> bool:
        """Return whether the profile is gone. Chromium's child processes can write there until they exit."""
        shutil.rmtree(self._profile, ignore_errors=True)
        return not os.path.exists(self._profile)

    def _attach(self) -> None:
        targets = self.call("Target.getTargets")["targetInfos"]
        page = next(target["targetId"] for target in targets if target["type"] == "page")
        self._session = self.call("Target.attachToTarget", targetId=page, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        self._count += 1
        message = {"id": self._count, "method": method, "params": parameters}
        if self._session is not None:
            message["sessionId"] = self._session
        os.write(self._to, json.dumps(message).encode() + b"\0")
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            response = self._next(deadline)
            if response.get("id") == self._count:
                assert "error" not in response, f"{method}: {response['error']}"
                return dict(response["result"])
            self._record_event(response)

    def _next(self, deadline: float) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            assert self._selector.select(max(0.0, deadline - time.monotonic())), "the browser does not answer"
            chunk = os.read(self._from, 1 << 16)
            assert chunk, "the browser is gone"
            self._buffer += chunk
        message, _, rest = bytes(self._buffer).partition(b"\0")
        self._buffer = bytearray(rest)
        return dict(json.loads(message))

    def _record_event(self, event: dict[str, Any]) -> None:
        """Record the errors that the developer console would show, including Content Security Policy violations."""
        parameters = event.get("params", {})
        if event.get("method") == "Runtime.exceptionThrown":
            self.console_errors.append(json.dumps(parameters["exceptionDetails"]))
        if event.get("method") == "Log.entryAdded" and NETWORK_CHANGED in parameters["entry"]["text"]:
            self._dropped += 1
        elif event.get("method") == "Log.entryAdded" and parameters["entry"]["level"] == "error":
            self.console_errors.append(f"{parameters['entry']['text']} {parameters['entry'].get('url', '')}")

    def open(self, url: str) -> None:
        """Load a page completely.

        Chromium drops requests in flight when another test creates a bridge, so this method retries after a network
        change.
        """

        def load() -> bool:
            before = self._dropped
            if self.call("Page.navigate", url=url).get("errorText", "") != NETWORK_CHANGED:
                self.until("document.readyState === 'complete'")
                if self._dropped == before:
                    return True
            self.call("Page.navigate", url="about:blank")  # the same URL would not reload the page
            return False

        eventually(f"{url} loads completely", load)

    @contextmanager
    def tab(self, url: str) -> Iterator[None]:
        """Open another tab and direct all commands to it until the context exits."""
        page, self._session = self._session, None
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        try:
            self.call("Log.enable")  # `open` detects dropped requests by their log entries
            self.open(url)
            yield
        finally:
            self._session = page

    def run(self, script: str) -> Any:
        """Evaluate JavaScript and return its value.

        The debugger runs the script, so the page's security policy does not apply.
        """
        done = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in done, done["exceptionDetails"]
        return done["result"].get("value")

    def text(self, selector: str = "body") -> str:
        return str(self.run(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def until(self, condition: str, timeout_s: float = TIMEOUT_S) -> Any:
        try:
            return eventually(condition, lambda: self.run(condition), timeout_s)
        except AssertionError as error:
            error.add_note(f"The page shows: {self.text()}")
            raise

    def until_text(self, wanted: str, selector: str = "main") -> None:
        self.until(f"(document.querySelector({json.dumps(selector)})?.innerText ?? '').includes({json.dumps(wanted)})")

    def click(self, selector: str) -> None:
        self.until(f"!!document.querySelector({json.dumps(selector)})")
        self.run(f"document.querySelector({json.dumps(selector)}).click()")

    def confirm(self, name: str = "") -> None:
        """Accept the console's confirmation dialog. A destructive action needs the `name` of its object."""
        self.until("document.getElementById('dialog').open")
        if name:
            self.run("document.getElementById('confirm-name').focus()")
            self.type(name)
        self.click("#dialog[open] [value=yes]:enabled")

    def type(self, text: str) -> None:
        self.call("Input.insertText", text=text)

    def press(self, key: str) -> None:
        code = KEYS.get(key, ord(key.upper()) if len(key) == 1 else 0)
        text = {"Enter": "\r"}.get(key, key if len(key) == 1 else "")
        for kind in ("keyDown", "keyUp"):
            extra = {"text": text} if text and kind == "keyDown" else {}
            self.call("Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code, **extra)

    def resize(self, width: int, height: int) -> None:
        """Emulate a screen of this size, which may be narrower than the smallest window."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def set_color_scheme(self, name: str) -> None:
        """Emulate the system's color scheme, `light` or `dark`."""
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": name}])

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot", format="png")["data"]))
