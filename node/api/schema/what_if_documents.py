"""The structs of `POST /v1/what-if`, which the agent also exchanges with the child process that simulates."""

from typing import Annotated

import msgspec


class WhatIfBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The changes to simulate. `add` has the number of new copies of each existing node."""

    add: dict[str, Annotated[int, msgspec.Meta(ge=1)]] = {}
    remove: list[str] = []
    cpu_ratio: float | None = None
    memory_ratio: float | None = None


class WhatIfInput(msgspec.Struct, frozen=True):
    """The child's input: the body of `GET /v1/nodes`, and the snapshot pages of each node that has sent all of them."""

    changes: WhatIfBody
    nodes: bytes
    pages: dict[str, list[bytes]]
    time_limit_s: float


class ForecastWaitsDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The waits in one forecast, from now until a job's last task starts.

    The mean and the longest wait cover the jobs that start in both forecasts, and are null if there are none.
    """

    started_jobs: int
    unstarted_jobs: int
    mean_wait_s: float | None
    longest_wait_s: float | None


class ForecastJobDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A waiting job's start without (`now`) and with (`then`) the changes, in the words of `fofoca sim what-if`."""

    job: int
    name: str
    owner: str
    tasks: int
    now: str
    then: str


class WhatIfDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The forecasts without (`now`) and with (`then`) the changes.

    - `complete`: false if the time limit stopped the forecasts after they had covered `until_s`.
    - `jobs`: up to 50 waiting jobs, beginning with those whose start changes most.
    - `displaced`: the number of running tasks on removed nodes. `stranded` counts those that do not restart.
    - `missing`: the nodes whose resources and jobs the forecasts lack.
    """

    headline: str
    complete: bool
    until_s: float
    now: ForecastWaitsDocument
    then: ForecastWaitsDocument
    jobs: list[ForecastJobDocument]
    displaced: int
    stranded: int
    assumed: list[str]
    missing: list[str]


class WhatIfOutput(msgspec.Struct, frozen=True):
    """The child's output: a result, or the message about invalid changes."""

    result: WhatIfDocument | None = None
    error: str = ""
