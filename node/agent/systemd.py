"""Tells systemd by sd_notify(3) that the agent is ready, alive or stopping. Without NOTIFY_SOCKET it does nothing."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import suppress

import trio


class ServiceManager:
    """`environment`: the agent's own."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        address = environment.get("NOTIFY_SOCKET", "")
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        watched = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        usec = environment.get("WATCHDOG_USEC", "")
        self._watchdog_s = int(usec) / 1e6 if watched and usec.isdigit() else 0.0

    def notify(self, state: str) -> None:
        """Send a line such as READY=1. A manager that is gone or busy misses it; the next one tells again."""
        if self._address:
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
                sender.sendto(state.encode(), self._address)

    async def keep_alive(self) -> None:
        """Send the watchdog's signal, three times in each of its intervals; return if the manager wants none."""
        while self._address and self._watchdog_s:
            self.notify("WATCHDOG=1")
            await trio.sleep(self._watchdog_s / 3)
