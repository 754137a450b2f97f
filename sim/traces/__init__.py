"""Readers for workload traces, with one module per file format.

Each reader returns plain values together with `Findings`, which lists bad lines, skipped rows and assumptions. Start
with `batch.read_batch`, which detects the format of a batch trace and returns a `BatchTrace`, or with
`history.read_tasks` for tasks that arrive and leave.
"""
