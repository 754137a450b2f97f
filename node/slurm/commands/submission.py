"""Submits what sbatch, srun and salloc ask for, and says in their words why it is not taken."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

from node.base.errors import ApiProblem
from node.slurm.sizes import nodes_for, tasks_need
from node.slurm.submission_messages import WOULD_WAIT, NotTaken, hopeless, not_taken

Ask = Callable[[str, str, Any], Any]
"""Sends a method, a path and a body; returns the answer as JSON, or raises ApiProblem."""


def submit_line() -> str:
    """Return the command that this is, as it was typed."""
    return " ".join((os.path.basename(sys.argv[0]), *sys.argv[1:]))


def on_enough_nodes(ask: Ask, options: Mapping[str, str], send: Callable[[Mapping[str, str]], int]) -> int:
    """Send a job; one that has no room on the nodes that it names at least, on as many as it needs. NotTaken."""
    try:
        return send(options)
    except NotTaken:
        there = ask("GET", "/v1/nodes", None)
        nodes = nodes_for(options, there)
        if not nodes:
            raise
    try:
        return send({**options, "nodes": str(nodes)})
    except NotTaken as refused:
        if nodes <= len(there) or "ntasks" not in options:
            raise
        sentence = str(refused).rpartition("\n")[2]
        raise NotTaken(f"{tasks_need(options, nodes)}, but the cluster has {len(there)}\n{sentence}") from None


def submit(ask: Ask, body: Mapping[str, Any], failed: str) -> int:
    """Return the job's id; NotTaken, also for a job that no node could ever run. `failed`: what is told before why."""
    try:
        for again in (True, False):
            try:
                return _id_of(ask("POST", "/v1/jobs?strict=1", body))
            except ApiProblem as problem:
                if problem.type != WOULD_WAIT:
                    raise
                told, codes = problem.document["warnings"], problem.document.get("warning_codes", ())
                why = hopeless(told, ask("GET", "/v1/nodes", None), failed, codes, body)
            if not why:
                break
            if not again:  # a node that was away at first may have come back before it was looked for
                raise NotTaken(why)
        return _id_of(ask("POST", "/v1/jobs", body))
    except ApiProblem as problem:
        raise not_taken(problem, failed) from None


def _id_of(taken: Mapping[str, Any]) -> int:
    """Return a job's id, and say what will not be done for it. Why it waits is for `squeue` to say."""
    for warning, code in zip(taken.get("warnings", ()), taken.get("warning_codes", ()), strict=False):
        if code in ("nobody-told", "image-ignored"):
            print(f"{os.path.basename(sys.argv[0])}: {warning}", file=sys.stderr)
    return int(taken["id"])
