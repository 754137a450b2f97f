"""Gather the facts for the list of problems, and send the problems to their receivers. See `cluster/problems/`."""
