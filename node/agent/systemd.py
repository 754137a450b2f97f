"""Report the agent's state to systemd with the sd_notify(3) protocol. Does nothing unless NOTIFY_SOCKET is set."""

import os
import socket
from collections.abc import Mapping
from contextlib import suppress

import trio


class ServiceManager:
    """The connection to systemd. `environment` is the agent's process environment."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        address = environment.get("NOTIFY_SOCKET", "")
        self._address = f"\0{address[1:]}" if address.startswith("@") else address  # "@" marks an abstract socket.
        watched = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        usec = environment.get("WATCHDOG_USEC", "")
        self._watchdog_s = int(usec) / 1e6 if watched and usec.isdigit() else 0.0

    def notify(self, state: str) -> None:
        """Send a state line such as `READY=1`. Errors are ignored, because notifications are best effort."""
        if self._address:
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
                sender.sendto(state.encode(), self._address)

    async def keep_alive(self) -> None:
        """Ping the watchdog three times per watchdog interval. Returns immediately if the watchdog is disabled."""
        while self._address and self._watchdog_s:
            self.notify("WATCHDOG=1")
            await trio.sleep(self._watchdog_s / 3)
