"""Parsers and formatters for the text that users write.

`quantities.py` handles CPU amounts, sizes and durations, and `timestamps.py` handles points in time. `host_lists.py`,
`task_ranges.py` and `job_syntax.py` implement Slurm's notation for hosts, job ids and dependencies. `toml_files.py`
reads hand-written files. Most parsers raise `InvalidValue` for bad input.
"""
