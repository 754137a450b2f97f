"""Store and read the output of tasks.

Start reading at `OutputStore` in `output.py`, which retains output after a container is removed. `log_reading.py`
serves read requests.
"""
