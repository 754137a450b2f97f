"""Measure the coverage of the intervals of `fofoca sim plan` on logs from the Parallel Workloads Archive.

    python -m benchmarks.sim.backtest [--days 336] LOG.swf.gz:PROCESSORS ...

The last days of each log are its history. Each line compares the plan's 90% interval for the mean wait of the held-out
periods with the same kind of interval around the forecast that nothing changes.
"""

from __future__ import annotations

import argparse
from bisect import bisect_left
from collections.abc import Sequence
from pathlib import Path

from sim.planning.scenario import Scenario
from sim.purchase.backtest import Prediction, summarize
from sim.purchase.causes import UNEXPLAINED
from sim.purchase.evidence import weigh_evidence
from sim.purchase.request import AUTO, parse_wait_target
from sim.replay.workload import DAY_S
from sim.traces.batch import read_batch


def describe(predictions: Sequence[Prediction]) -> str:
    return "{covered} of {periods}, width {width:.1f}, error {error:.2f}".format(**summarize(predictions))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("logs", nargs="+", metavar="LOG:PROCESSORS")
    parser.add_argument("--days", type=int, default=336)
    options = parser.parse_args()
    # A bound of 10 minutes selects the smallest offset, so that the offset does not hide errors.
    metric, own, unchanged = parse_wait_target("mean_wait<10m"), [], []
    for argument in options.logs:
        path, _, processors = argument.rpartition(":")
        scenario = Scenario(read_batch(path, int(processors)), policy="easy")
        work = scenario.source.workload
        first = bisect_left(work.submit_s, work.submit_s[-1] - options.days * DAY_S)
        scenario = scenario.with_workload(work.select(range(first, len(work))))
        evidence = weigh_evidence(scenario, [metric], AUTO, lambda _text: None)
        if not (result := evidence.backtests[0]).predictions or evidence.causes is None:
            raise SystemExit(f"{path} records too few waits.")
        own += result.predictions
        unchanged += result.unchanged
        print(
            f"{Path(path).name}: {describe(result.predictions)}; unchanged: {describe(result.unchanged)}; "
            f"{evidence.causes.shares[UNEXPLAINED]:.0%} unexplained{', declines' * bool(evidence.doubts)}",
            flush=True,
        )
    print(f"all: {describe(own)}; unchanged: {describe(unchanged)}")


if __name__ == "__main__":
    main()
