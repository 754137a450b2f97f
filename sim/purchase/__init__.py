"""Plan the purchase of nodes for an existing cluster. Start with `planner.plan_purchase`.

`request.py` defines the question and `result.py` the answer, which `overview.py`, `summary.py` and `report.py` present.

1. `evidence.py` compares the record with a replay. It finds `hidden_rules.py`, `causes.py` and `doubts.py`.
2. `future.py` derives the future cluster, `offers.py` adds nodes to it, and `growth.py` adds jobs.
3. `forecasts.py` replays the `draws.py` of those jobs, and `baseline.py` applies the change to the recorded waits.
4. `outlook.py` judges the waits in all `periods.py`, and `search.py` finds the cheapest sufficient purchase.
5. `pools.py` turns that purchase into an `estimate.py` of the need. `study.py` runs all steps up to here.
6. `advice.py` adds a `margin.py` from the errors on public logs, which gives every purchase a chance of success.

`calibration.py` has the fitted models that a request can choose instead of the record, and `backtest.py` their errors.
"""
