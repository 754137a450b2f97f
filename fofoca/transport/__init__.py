"""The blocking HTTP transport of `Client`, the command line, the Slurm commands and the lab.

It uses no HTTP library, so that commands start quickly. Start with `Agents` in `agents.py`.
"""
