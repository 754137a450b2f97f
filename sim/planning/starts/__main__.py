"""The queue leader's child process. It reads a `ClusterState` from stdin, and writes a `StartForecast` to stdout."""

import sys
from time import monotonic, process_time

import msgspec

from scheduler.model.start_forecast import ClusterState, StartForecast
from sim.planning.starts.forecast import forecast_starts

CPU_S_MAX = 30.0
"""The forecast bounds its number of steps, but a step can be slow on a very large cluster."""
ELAPSED_S_MAX = 300.0
"""On a busy host, a partial result is better than the agent's timeout."""


def main() -> None:
    deadline_s = monotonic() + ELAPSED_S_MAX
    state = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=ClusterState)
    starts = forecast_starts(state, must_stop=lambda: process_time() > CPU_S_MAX or monotonic() > deadline_s)
    sys.stdout.buffer.write(msgspec.msgpack.encode(StartForecast(starts, process_time())))


if __name__ == "__main__":
    main()
