"""Plan the purchase of nodes for an existing cluster. Start with `planner.plan_purchase`.

`request.py` defines the question and `result.py` the answer. `calibration.py` fits the replay to recorded waits,
`growth.py` adds load, `offers.py` adds nodes, and `causes.py` explains the waiting. `report.py` presents the result.
"""
