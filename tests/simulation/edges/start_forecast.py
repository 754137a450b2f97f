"""Compute a forecast of start times in the agent's process, because a child cannot run in virtual time."""

import msgspec
import trio

from scheduler.model.start_forecast import ClusterState, StartForecast
from sim.planning.starts.forecast import forecast_starts

CPU_S = 1.0


async def compute_forecast(state: ClusterState) -> StartForecast:
    received = msgspec.msgpack.decode(msgspec.msgpack.encode(state), type=ClusterState)
    await trio.sleep(CPU_S)
    return StartForecast(forecast_starts(received), CPU_S)
