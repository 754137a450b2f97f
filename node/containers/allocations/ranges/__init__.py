"""Run ranges: batches of array tasks that a node receives in one request.

Start reading at `RangeRunner` in `range_runner.py`. `RangeJournal` records progress so that it survives an agent
restart.
"""
