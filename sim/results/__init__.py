"""Metrics and reports for simulation runs.

Start reading at `summarise` in `measures.py`, which computes a `Summary` of wait times, utilisation and fairness.
`report.py` generates self-contained HTML reports.
"""
