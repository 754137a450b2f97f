"""Measure how well calibration predicts the second half of logs from the Parallel Workloads Archive.

    python -m benchmarks.sim.calibration LOG.swf.gz:PROCESSORS ...

Each line shows the predicted mean wait divided by the recorded mean wait, for each model of `fofoca sim plan`.
"""

from __future__ import annotations

import sys

from sim.planning.scenario import Scenario
from sim.purchase.calibration import calibrate
from sim.traces.batch import read_batch


def main() -> None:
    for argument in sys.argv[1:]:
        path, _, processors = argument.rpartition(":")
        scenario = Scenario(read_batch(path, int(processors)), policy="easy")
        result = calibrate(scenario, scenario.replay().starts_s)
        if result is None:
            raise SystemExit(f"{path} records too few waits.")
        ratios = [
            f"{each.name} {result.held_out[each.name].ratio:.2f} (factor {each.capacity:.2f})" for each in result.models
        ]
        print(f"{path}: {', '.join(ratios)}, idle share {result.delay_share:.0%}", flush=True)


if __name__ == "__main__":
    main()
