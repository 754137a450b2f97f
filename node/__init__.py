"""Everything that performs I/O: the agent, the `fofoca` command, the Slurm commands and the lab.

The decisions are made by the pure state machines in `scheduler` and `cluster`. Start reading at `Agent` in
`agent/agent.py` for the daemon, or at `cli/program.py` for the command line. The subpackages are layered, from
`base` at the bottom to `cli` at the top.
"""
