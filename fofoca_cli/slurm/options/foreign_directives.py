"""Translate the common `#PBS` and `#BSUB` directives to sbatch's options."""

import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence

from fofoca_cli.slurm.options.directives import leading_comments
from fofoca_cli.slurm.options.option_parser import OptionError

Options = dict[str, str]
Translation = tuple[str, Options | None]
"""A part of a directive as it was written, and its options, or None if it is not supported."""

_DIRECTIVE = re.compile(r"(#PBS|#BSUB)\s*(-.*)")
_TUNING = re.compile(r"#PBS (-[ckmpz]|-l place=)|#BSUB -(B|N|u|Jd|We|sp)\b")
"""Matches the directives without a translation that affect only mail, priority, placement or spooling."""
_LONG_FLAGS = ("-cwd", "-env", "-eo", "-ext", "-mig", "-nnodes", "-network", "-oo", "-outdir", "-sp", "-Jd", "-We")
"""The flags of LSF that would otherwise be read as a supported letter with an attached value."""
_PBS_NAMES = {"-A": "account", "-J": "array", "-M": "mail-user", "-N": "job-name", "-q": "partition", "-t": "array"}
_PBS_FILES = {"-e": "error", "-o": "output"}
_PBS_PLACEHOLDERS = {
    "PBS_JOBID": "%j", "PBS_JOBNAME": "%x", "PBS_ARRAYID": "%a", "PBS_ARRAY_INDEX": "%a", "PBS_O_WORKDIR": ".",
    "USER": "%u",
}  # fmt: skip
_VARIABLE = re.compile(r"\$\{(\w+)\}|\$(\w+)")
_REPLACEMENTS = {
    "PBS_O_WORKDIR": "$SLURM_SUBMIT_DIR", "PBS_JOBID": "$SLURM_JOB_ID", "PBS_JOBNAME": "$SLURM_JOB_NAME",
    "PBS_ARRAYID": "$SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX": "$SLURM_ARRAY_TASK_ID", "PBS_NP": "$SLURM_NTASKS",
    "PBS_NODEFILE": "the output of `srun hostname`", "LSB_JOBID": "$SLURM_JOB_ID",
    "LSB_JOBINDEX": "$SLURM_ARRAY_TASK_ID",
}  # fmt: skip
_JOINED = "joined"
"""A temporary key among the options, which records `-j oe` until all lines are read."""
_PBS_FIXED: dict[str, Options] = {
    "-h": {"hold": ""},
    "-r n": {"requeue": "no"},
    "-r y": {"requeue": "yes"},
    "-V": {},  # sbatch exports all variables by default.
    "-j n": {},
    "-j oe": {_JOINED: ""},
}
_PBS_MAIL = {"a": "FAIL", "b": "BEGIN", "e": "END", "n": "NONE"}
_PBS_COUNTS = {"ncpus": "mincpus", "ngpus": "gpus-per-node", "procs": "ntasks"}
_PBS_SIZES = {"file": "tmp", "mem": "mem", "pmem": "mem-per-cpu"}
_BSUB_NAMES = {"-cwd": "chdir", "-P": "account", "-q": "partition"}
_BSUB_FILES = {"-e": "error", "-eo": "error", "-o": "output", "-oo": "output"}


def foreign_options(script: str, options: Mapping[str, str]) -> tuple[Options, list[str]]:
    """Return the options of a script's foreign directives, and warnings. `options` are those from other sources.

    Raises OptionError if ignoring a directive could change the job's result.
    """
    if options.get("ignore-pbs", "0").lower() not in ("0", "no"):
        return {}, []
    matches = [(number, match) for number, line in leading_comments(script) if (match := _DIRECTIVE.match(line))]
    prefixes = {match[1] for _, match in matches}
    if len(prefixes) > 1:
        raise _refusal("The script has both #PBS and #BSUB lines. Remove one kind")
    shebang = re.split(r"[\s/]", script.partition("\n")[0])
    translated: Options = {}
    warnings = []
    for number, match in matches:
        prefix, arguments = match.groups()
        for text, values in _translate(arguments, _pbs if prefix == "#PBS" else _bsub):
            directive = f"{prefix} {text}"
            if values is not None:
                translated |= values
            elif _TUNING.match(directive):
                warnings.append(f"line {number}: {directive} is ignored: it is not supported, so use #SBATCH")
            elif not (directive.startswith("#PBS -S ") and os.path.basename(text[3:]) in shebang):
                raise _refusal(f"line {number}: {directive} is not supported. Use #SBATCH")
    if prefixes == {"#PBS"}:
        _adjust_pbs_files(translated)
        if (minutes := translated.get("time", "")).isdecimal():
            warnings.append(f"#PBS -l walltime={minutes} means minutes, as in Slurm: write HH:MM:SS instead")
    if prefixes:
        _check_variables(script)
    return translated, warnings


def _refusal(reason: str) -> OptionError:
    return OptionError(f"error: {reason}, or add `#SBATCH --ignore-pbs` to treat all #PBS and #BSUB lines as comments.")


def _adjust_pbs_files(options: Options) -> None:
    """Apply `-j oe`, and give each element of an array its own files, as Torque does."""
    if options.pop(_JOINED, None) is not None:
        options.pop("error", None)
    for name in _PBS_FILES.values():
        if "array" in options and name in options and not re.search(r"%\d*[ajJ]|^/dev/|^none$", options[name]):
            options[name] += "-%a"


def _check_variables(script: str) -> None:
    """Raise OptionError if a command reads a variable of PBS or LSF, which would be empty, without a default."""
    commands = "\n".join(line for line in script.split("\n") if not line.lstrip().startswith("#"))
    names = {braced or plain for braced, plain in _VARIABLE.findall(commands)}
    for name in sorted(names):
        if name.startswith(("PBS_", "LSB_")) and f"{name}=" not in commands:
            replacement = _REPLACEMENTS.get(name, "the matching SLURM_ variable")
            raise _refusal(f"${name} is not set in the job. Use {replacement}, write ${{{name}:-}} if it may be empty")


def _pbs_file(flag: str, value: str) -> Options | None:
    """Translate `[HOST:]PATH`, which may name a directory. Return None if it has an unknown variable."""
    home = os.path.expanduser("~")
    known = {**_PBS_PLACEHOLDERS, "HOME": home, "PBS_O_HOME": home}
    path = re.sub(r"^[\w.-]+:(?=[/$])", "", value).replace("^array_index^", "%a")
    path = _VARIABLE.sub(lambda match: known.get(match[1] or match[2], match[0]), path)
    if "$" in path:
        return None
    if path.endswith("/") or os.path.isdir(path):
        path = os.path.join(path, f"%x.{flag[1]}%j")
    return {_PBS_FILES[flag]: path}


def _translate(arguments: str, read_flag: Callable[[str, str], Iterator[Translation]]) -> Iterator[Translation]:
    try:
        words = shlex.split(arguments, comments=True)
    except ValueError:  # A quote is not closed.
        yield arguments, None
        return
    for flag, value in _flags(words):
        yield from read_flag(flag, value)


def _flags(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each flag with its attached or following value. A stray word is yielded as a flag."""
    rest = list(words)
    while rest:
        word = rest.pop(0)
        if not word.startswith("-"):
            yield word, ""
        elif len(word) > 2 and word not in _LONG_FLAGS:
            yield word[:2], word[2:]
        elif rest and not rest[0].startswith("-"):
            yield word, rest.pop(0)
        else:
            yield word, ""


def _pbs(flag: str, value: str) -> Iterator[Translation]:
    text = f"{flag} {value}".strip()
    if not value:
        yield text, _PBS_FIXED.get(text)
    elif flag == "-l":
        for resource in filter(None, value.split(",")):
            yield from _pbs_resource(resource)
    elif flag in _PBS_NAMES:
        yield text, {_PBS_NAMES[flag]: value}
    elif flag in _PBS_FILES:
        yield text, _pbs_file(flag, value)
    elif flag == "-m" and set(value) <= _PBS_MAIL.keys():
        yield text, {"mail-type": ",".join(_PBS_MAIL[letter] for letter in value)}
    elif flag == "-v":
        yield text, {"export": f"ALL,{value}"}
    elif flag == "-W" and value.startswith("depend="):
        yield text, {"dependency": value.removeprefix("depend=")}
    else:
        yield text, _PBS_FIXED.get(text)


def _pbs_resource(resource: str) -> Iterator[Translation]:
    name, _, value = resource.partition("=")
    text = f"-l {resource}"
    if name in ("nodes", "select"):
        yield from _pbs_nodes(text, value)
    elif name == "walltime":
        yield text, {"time": value}
    elif name in _PBS_COUNTS:
        yield text, {_PBS_COUNTS[name]: value}
    elif name in _PBS_SIZES:
        yield text, {_PBS_SIZES[name]: value}
    else:
        yield text, None


def _pbs_nodes(text: str, value: str) -> Iterator[Translation]:
    """Translate a request for equal nodes, such as `2:ppn=8` or `2:ncpus=8:mpiprocs=4:mem=1gb`."""
    count, *properties = re.split(r"[:+]", value)
    if not count.isdecimal() or any(word.isdecimal() for word in properties):
        yield text, None
        return
    options = {"nodes": count}
    amounts = {}
    for word in properties:
        name, _, amount = word.partition("=")
        if name in ("ppn", "mpiprocs", "ncpus", "gpus") and amount.isdecimal():
            amounts[name] = int(amount)
        else:
            yield from _pbs_resource(word)
    tasks_per_node = amounts.get("ppn") or amounts.get("mpiprocs")
    if tasks_per_node:
        options["ntasks"] = str(int(count) * tasks_per_node)
    if "ncpus" in amounts:
        options["cpus-per-task"] = str(max(1, amounts["ncpus"] // (tasks_per_node or 1)))
    if "gpus" in amounts:
        options["gpus-per-node"] = str(amounts["gpus"])
    yield text, options


def _bsub(flag: str, value: str) -> Iterator[Translation]:
    options = None
    if not value:
        options = {"exclusive": ""} if flag == "-x" else None
    elif flag in _BSUB_NAMES:
        options = {_BSUB_NAMES[flag]: value}
    elif flag in _BSUB_FILES:
        options = {_BSUB_FILES[flag]: value.replace("%I", "%a")}
    elif flag == "-J" and "[" not in value:  # Brackets request an array.
        options = {"job-name": value}
    elif flag == "-m":
        options = {"nodelist": ",".join(value.split())}
    elif flag == "-n":  # MINIMUM[,MAXIMUM]
        options = {"ntasks": value.rpartition(",")[2]}
    elif flag == "-M":
        options = {"mem-per-cpu": f"{value}K" if value.isdecimal() else value}
    elif flag == "-W":  # [HOURS:]MINUTES
        options = {"time": f"{value}:00" if value.count(":") == 1 else value}
    yield f"{flag} {value}".strip(), options
