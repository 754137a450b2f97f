"""Explain why a command without an image cannot run, with a corrected command line."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

import click

from fofoca.command_words import programs
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.errors import ApiProblem
from scheduler.model.formatting import abbreviate_list, did_you_mean

INTERPRETERS = {
    ".sh": "sh", ".bash": "bash", ".sbatch": "bash", ".slurm": "bash", ".py": "python3", ".R": "Rscript",
    ".pl": "perl", ".rb": "ruby", ".jl": "julia", ".js": "node",
}  # fmt: skip
IMAGES = {
    "python": "python:3", "Rscript": "r-base", "R": "r-base", "make": "gcc", "gcc": "gcc", "g++": "gcc",
    "bash": "debian", "perl": "perl", "ruby": "ruby", "julia": "julia", "node": "node",
}  # fmt: skip
"""The official Docker images of common programs."""
NAMED_MAX = 8
ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")


def check_program(command: Sequence[str]) -> None:
    """Raise CommandError if a command starts with a misspelled script, or with a local file that is not a program."""
    program = command[0]
    suffix = Path(program).suffix
    assignments = list(takewhile(ASSIGNMENT.match, command))
    if assignments and not os.path.exists(program):
        options = [word for assignment in assignments for word in ("--env", assignment)]
        corrected = _command_line(command, command[len(assignments) :], options)
        raise CommandError(f"Cannot run {program}: it is a variable. Run `{corrected}`.")
    if os.path.isabs(program) or shutil.which(program):
        return
    if not os.path.isfile(program):
        if suffix in INTERPRETERS:
            similar = did_you_mean(program, [str(path) for path in Path(program).parent.glob(f"*{suffix}")])
            advice = similar or " To run a program that only the nodes have, put -- before it."
            raise CommandError(f"Cannot run {program}: there is no such file.{advice}")
    elif suffix == ".toml":
        raise CommandError(f"Cannot run {program}. To submit it as a workflow, run `fofoca submit --file {program}`.")
    elif suffix in INTERPRETERS:
        corrected = _command_line(command, [INTERPRETERS[suffix], *command])
        raise CommandError(f"Cannot run {program}: it does not start with a #! line. Run `{corrected}`.")
    elif os.access(program, os.X_OK):
        corrected = _command_line(command, [f"./{program}", *command[1:]])
        raise CommandError(f"Cannot run {program}: it is not in PATH. Run `{corrected}`.")


def missing_image(command: Sequence[str], body: Mapping[str, Any]) -> CommandError:
    """Return the error for a job that the cluster refuses because it has no image."""
    text = f"Cannot run {command[0]} without an image. Only a regular user on a node can use the nodes' own software."
    if command[0].endswith(".toml"):
        return CommandError(f"To submit {command[0]} as a workflow, run `fofoca submit --file {command[0]}`.")
    needed = _needed_programs(command, body)
    names = _image_names(needed)
    image = names[0] if names else _python_image(needed)
    options = ["--image", image or "IMAGE"]
    is_project = Path.cwd() not in (Path.home(), Path("/"))
    if is_project and "every" not in body and not any(map(click.get_current_context().params.get, ("sync", "upload"))):
        options.append("--sync")
    if not image:
        program = needed[-1]
        suitable = IMAGES.get(re.sub(r"[\d.]+$", "", os.path.basename(program)), "IMAGE")
        options[1] = suitable
        is_admin = connect.agents().get_identity().json()["role"] == "admin"
        step = "You need" if is_admin else "Ask an administrator"
        importing = f"docker pull {suitable} && docker save {suitable} | fofoca image import {suitable} -"
        text += f" No image seems to have {', '.join(needed)}."
        text += f" {step} to run `{importing}`, or `fofoca registry allow docker.io`."
    elif names[1:]:
        text += f" Other suitable images are {abbreviate_list(names[1:], NAMED_MAX)}."
    corrected = _command_line(command, command, options)
    action = "To run it in an image, with a copy of this directory" if "--sync" in options else "To run it in an image"
    return CommandError(f"{text} {action}: `{corrected}`")


def _needed_programs(command: Sequence[str], body: Mapping[str, Any]) -> list[str]:
    """Return the programs that an image needs for a command. A shell's keywords and the user's files are not needed."""
    first_line = body.get("script", {}).get("text", "").partition("\n")[0]
    started = programs(re.sub(r"^#!\s*(\S*/env\b)?", "", first_line).split() or command)
    needed = [*started[:1], *filter(shutil.which, started[1:])]
    return [name for name in dict.fromkeys(needed) if os.path.isabs(name) or "/" not in name][:NAMED_MAX] or ["sh"]


def _image_names(needed: Sequence[str]) -> list[str]:
    """Return the images that have all these programs, the largest first."""
    try:
        images = connect.agents().list_images(programs=",".join(needed)).json()
    except ApiProblem:  # The error is useful without a suggestion.
        return []
    named = (image for image in sorted(images, key=lambda image: -image["size_bytes"]) if image["name"])
    return list(dict.fromkeys(f"{image['name']}:{image['tag']}".removesuffix(":latest") for image in named))


def _python_image(needed: Sequence[str]) -> str:
    """Return the registry's Python image, if the cluster may pull it and it has the programs. Otherwise return ""."""
    image = f"python:{sys.version_info.major}.{sys.version_info.minor}"
    if set(needed) - {"sh", "bash"} in ({"python"}, {"python3"}):
        with suppress(ApiProblem):  # The cluster may allow no registry.
            connect.agents().submit_job({"image": image, "argv": ["true"]}, test_only=1)
            return image
    return ""


def _command_line(command: Sequence[str], replacement: Sequence[str], options: Sequence[str] = ()) -> str:
    """Return the typed command line with another job command, and with further options before it."""
    typed = sys.argv[1:]
    if typed[-len(command) :] == list(command):
        before = typed[: -len(command)]
    else:
        before = click.get_current_context().command_path.split()[1:]
    position = len(before) - 1 if before[-1:] == ["--"] else len(before)
    return shlex.join(["fofoca", *before[:position], *options, *before[position:], *replacement])
