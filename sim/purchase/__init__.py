"""Plan the purchase of nodes for an existing cluster. Start with `planner.plan_purchase`.

`request.py` defines the question and `result.py` the answer, which `summary.py` and `report.py` present.

`evidence.py` checks the simulation against the history, with `calibration.py`, `backtest.py`, `causes.py` and
`doubts.py`. `future.py` derives the future cluster, and `offers.py` adds nodes to it. `demand.py` compares its load
with its capacity, `forecasts.py` replays it, and `confidence.py` searches for a purchase that suffices in most of the
`periods.py`.
"""
