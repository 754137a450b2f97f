"""The `fofoca sim` commands, which are the command-line interface of the `sim` package.

Start reading at `run.py`. `inputs.py` has the input handling that the commands share.
"""
