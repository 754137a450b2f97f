"""The copy of the user's directory in which the calls of an executor with `sync` run."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Mapping
from typing import Any

from fofoca import files
from fofoca.client import Client
from fofoca.functions.upload_changes import CHECK_TIME_FRACTION_MAX


class DirectoryCopy:
    """Sends the current directory and the uploads of `body`, and merges the files of finished tasks into it."""

    def __init__(self, client: Client, body: Mapping[str, Any]) -> None:
        self._client = client
        self._body = body
        self._path = os.getcwd()
        self._lock = threading.RLock()
        self._uploads: list[str] = []
        self._valid_until = 0.0

    def refresh(self, *, throttle: bool) -> None:
        """Upload the changed files. With `throttle`, a loop of calls spends only a part of its time on that."""
        with self._lock:
            began = time.monotonic()
            if not throttle or began >= self._valid_until:
                body = self._client._run(self._client._operations.upload(self._body, self._path, sync=True))
                self._uploads = body["files"]["uploads"]
                self._valid_until = began + (time.monotonic() - began) / CHECK_TIME_FRACTION_MAX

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
