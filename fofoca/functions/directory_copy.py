"""The copy of the user's directory in which the calls of an executor with `sync` run."""

import os
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fofoca import files
from fofoca.client import Client
from fofoca.errors import UnsafeCall
from fofoca.sync import Snapshot

REUSE_S = 60.0
"""How long an unchanged copy is used without checking that the cluster still has it."""


class DirectoryCopy:
    """Sends the current directory and the uploads of `body`, and merges the files of finished tasks into it."""

    def __init__(self, client: Client, body: Mapping[str, Any]) -> None:
        self._client = client
        self._body = body
        self._path = os.getcwd()
        self._lock = threading.RLock()
        self._uploads: list[str] = []
        self._valid_until = 0.0
        self._snapshot: Snapshot | None = None

    def check_current(self) -> None:
        if os.path.isdir(self._path) and not os.path.samefile(os.curdir, self._path):
            raise UnsafeCall(
                f"The current directory has changed, but calls run in a copy of {self._path}, in which the Executor "
                "was created. Create a new Executor in this directory."
            )

    def refresh(self, *, throttle: bool) -> None:
        """Upload the changed files. With `throttle`, a loop of calls only checks the status of each file."""
        with self._lock:
            if throttle and time.monotonic() < self._valid_until and self._snapshot and self._snapshot.is_current():
                return
            snapshot = Snapshot(Path(self._path), self._body.get("files", {}).get("uploads", ()))
            body = self._client._run(self._client._operations.upload(self._body, self._path, sync=True))
            self._uploads = body["files"]["uploads"]
            self._snapshot = snapshot
            self._valid_until = time.monotonic() + REUSE_S

    def uploads(self) -> list[str]:
        """Return the digests of the copy, which must be a job's last uploads. It has the files of finished calls."""
        with self._lock:
            if not self._valid_until:
                self.refresh(throttle=False)
            return self._uploads

    def receive(self, job_id: int, index: int) -> None:
        with self._lock:
            download = self._client._operations._transfer(
                files.download, job_id=f"{job_id}.{index}", directory=self._path
            )
            if self._client._run(download):
                self._valid_until = 0.0
