"""Sample API responses about services and sites, for tests of the commands."""

from typing import Any

PATH = "/v1/services/web"

SITE = {
    "key": "b:u:ana:1", "owner": "ana", "phase": "awake", "hosts": ["ana.br", "www.ana.br"],
    "application": "demo;port=8080", "keeper": "n1", "job": 1001, "node": "n2", "address": "10.77.2.5", "port": 8080,
    "weight": 1, "reason": "", "retry_s": 0.0, "idle_for_s": 75.0, "open": 0,
}  # fmt: skip
APP = {
    "name": "demo", "about": "a web server", "image": "busybox", "port": "{port}", "options": {"port": ["8080", "*"]},
    "memory": "16M", "cpu": "50m", "idle": "5m", "frozen": "15m", "command": ["sh", "-c", "serve it"], "env": {},
}  # fmt: skip


def service(version: int = 1, state: str = "healthy", **changes: Any) -> dict[str, Any]:
    instance = {
        "job": 1001, "index": 0, "node": "n1", "state": "running", "version": version, "ready": True,
        "addresses": ["10.77.1.2"], "reason": "", "action": "",
    }  # fmt: skip
    return {
        "name": "web", "owner": "ana", "version": version, "state": state, "replicas": 1, "ready": 1, "doing": "",
        "image": "shop", "command": [], "publish": ["80:80/tcp"], "at_once": 1, "versions": [version],
        "failed_version": None, "failed_reason": "", "keeper": "n1", "revision": 1, "leaving": 0,
        "instances": [instance], "starts": 0, "changes": [], **changes,
    }  # fmt: skip
