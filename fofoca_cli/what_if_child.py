"""The program behind `POST /v1/what-if`. It reads a `WhatIfInput` from stdin, and writes a `WhatIfOutput` to stdout.

It shares its code with `fofoca sim what-if`, so that the web console and the command agree.
"""

import sys
from collections.abc import Collection
from math import inf
from statistics import fmean
from time import monotonic

lazy import msgspec

from fofoca_cli.sim.changes import describe_changes
from fofoca_cli.sim.snapshot_client import assemble_snapshot
from fofoca_cli.sim.what_if import SHOWN_MAX, format_start_range, headline, type_of_node
from fofoca_cli.support.exit_codes import CommandError
from node.api.schema.what_if_documents import (
    ForecastJobDocument,
    ForecastWaitsDocument,
    WhatIfBody,
    WhatIfDocument,
    WhatIfInput,
    WhatIfOutput,
)
from sim.errors import BadValue, SimulationError
from sim.planning.live_snapshot import Live
from sim.planning.what_if import HORIZON_S, Addition, Changes, Comparison, Future, Wait, list_assumptions, what_if


def respond(request: WhatIfInput) -> WhatIfOutput:
    try:
        return WhatIfOutput(_forecast(request))
    except (SimulationError, CommandError) as error:
        return WhatIfOutput(error=str(error))


def _forecast(request: WhatIfInput) -> WhatIfDocument:
    deadline_s = monotonic() + request.time_limit_s
    pages = {name: iter(bodies) for name, bodies in request.pages.items()}
    live = assemble_snapshot(msgspec.json.decode(request.nodes), lambda name, _: next(pages.get(name, iter(())), None))
    changes = _changes(request.changes, live)
    now, then = what_if(live, changes, HORIZON_S, lambda *_: monotonic() < deadline_s)
    pairs = list(zip(now.waits, then.waits, strict=True))
    in_both = {old.job for old, new in pairs if old.last_s is not None and new.last_s is not None}
    pairs.sort(key=lambda pair: -_difference_s(*pair))
    return WhatIfDocument(
        headline=headline(_phrases(request.changes), Comparison(now, then), HORIZON_S, None),
        complete=now.complete and then.complete,
        until_s=then.until_s,
        now=_waits(now, in_both),
        then=_waits(then, in_both),
        jobs=[
            ForecastJobDocument(
                job=new.job,
                name=new.name,
                owner=new.owner,
                tasks=new.waiting,
                now=format_start_range(old, now, HORIZON_S),
                then=format_start_range(new, then, HORIZON_S),
            )
            for old, new in pairs[:SHOWN_MAX]
        ],
        displaced=len(then.moved),
        stranded=sum(not move.now for move in then.moved),
        assumed=list(list_assumptions(live, changes)),
        missing=list(live.missing),
    )


def _changes(body: WhatIfBody, live: Live) -> Changes:
    types = {node.node: type_of_node(node) for node in live.nodes}
    for name in sorted(body.add.keys() - types.keys()):
        raise BadValue("add", name, f"Use one of {', '.join(sorted(types)[:20])}.")
    additions = [Addition(count, types[name]) for name, count in body.add.items()]
    return Changes(
        add=additions, remove=sorted(set(body.remove)), cpu_ratio=body.cpu_ratio, memory_ratio=body.memory_ratio
    )


def _phrases(body: WhatIfBody) -> list[str]:
    added = [f"{count}x{name}" for name, count in body.add.items()]
    ratios = {"CPU": body.cpu_ratio, "memory": body.memory_ratio}
    phrases = describe_changes({"add": added, "remove": [", ".join(body.remove)] if body.remove else []})
    return phrases + [f"a {name} ratio of {ratio:g}" for name, ratio in ratios.items() if ratio is not None]


def _difference_s(old: Wait, new: Wait) -> float:
    if old.last_s is None or new.last_s is None:
        return 0.0 if old.started == new.started else inf
    return abs(new.last_s - old.last_s)


def _waits(future: Future, compared: Collection[int]) -> ForecastWaitsDocument:
    started = {wait.job: wait.last_s for wait in future.waits if wait.last_s is not None}
    waits_s = [started[job] for job in compared]
    return ForecastWaitsDocument(
        started_jobs=len(started),
        unstarted_jobs=len(future.waits) - len(started),
        mean_wait_s=fmean(waits_s) if waits_s else None,
        longest_wait_s=max(waits_s, default=None),
    )


def main() -> None:
    request = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=WhatIfInput)
    sys.stdout.buffer.write(msgspec.msgpack.encode(respond(request)))


if __name__ == "__main__":
    main()
