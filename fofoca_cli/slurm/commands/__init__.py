"""The Slurm-compatible commands, with one module per command.

`fofoca slurm install DIR` creates a link for each command. Start reading at `program.py`, the entry point, which
imports only the module of the invoked command. The commands reach the API through `AgentClient`. The translation of
options and output formats is in `fofoca_cli/slurm`.
"""
