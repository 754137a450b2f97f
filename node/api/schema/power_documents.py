"""The documents about sleeping hosts."""

import msgspec


class HostPowerDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The power state of a host.

    - `state`: awake, draining, drained, stopping, asleep, starting, failed if it did not start, or unreachable if it
      should be on but its agent does not respond.
    - `request`: the incomplete request, which is sleep, wake or reboot.
    - `blocker`: why the host stays awake, or what its drain waits for.
    - `error`: the latest failure to switch the host, with the program's output.
    - `boot_s`: the measured boot time, or 0.
    - `slept_s`: the total time that the host has slept.
    """

    name: str
    state: str
    since_unix_s: float
    request: str
    reason: str
    blocker: str
    error: str
    boot_s: float
    slept_s: float


class NodePowerDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A host's power state, as in `GET /v1/power`. `earlier_sleep_s` excludes the current sleep."""

    state: str
    since_unix_s: float
    request: str
    reason: str
    error: str
    earlier_sleep_s: float
