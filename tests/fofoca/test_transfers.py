"""The wait of a transfer for a warm worker's home node that has just restarted."""

from types import SimpleNamespace

import pytest

from fofoca.errors import NotFound
from fofoca.functions import transfers
from fofoca.functions.transfers import RETRY_PAUSE_S, RETRY_S, WorkerFiles

PLACED = {"index": 0, "state": "pending", "node": "n2", "attempt": 1}


class Home:
    """A home node that refuses commands until `ready_s`. It also replaces the module `time`."""

    def __init__(self, monkeypatch, task: dict, ready_s: float) -> None:
        self.now_s = 0.0
        self.commands = 0
        self._task = task
        self._ready_s = ready_s
        monkeypatch.setattr(transfers, "time", self)
        monkeypatch.setattr(WorkerFiles, "_call", self._respond)

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def _respond(self, request):
        if "/exec" not in request.target:
            return SimpleNamespace(json=lambda: {"tasks": [self._task]})
        self.commands += 1
        assert self.commands < 100
        if self.now_s < self._ready_s:
            raise NotFound(404, {})
        return SimpleNamespace(json=lambda: {"session": "opened"})


def open_session() -> str:
    return WorkerFiles(None, job_id=1001, attempt=1)._open(["true"])


def test_command_is_repeated_with_pauses_until_the_home_accepts_it(monkeypatch):
    home = Home(monkeypatch, PLACED, ready_s=3 * RETRY_PAUSE_S)
    assert (open_session(), home.commands) == ("opened", 4)


@pytest.mark.parametrize(
    ("change", "waited_s"), [({}, RETRY_S), ({"node": ""}, 0), ({"attempt": 2}, 0), ({"state": "failed"}, 0)]
)
def test_wait_is_limited_and_ends_at_once_if_the_worker_is_gone(monkeypatch, change, waited_s):
    home = Home(monkeypatch, PLACED | change, ready_s=10 * RETRY_S)
    with pytest.raises(NotFound):
        open_session()
    assert home.now_s == waited_s
