"""Safe terminal output for the command-line programs.

Start reading at `EscapedOutput` in `streams.py`, which escapes control characters.
"""
