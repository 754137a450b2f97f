"""Run Python functions as jobs. Start with `Executor` in `executor.py`."""
