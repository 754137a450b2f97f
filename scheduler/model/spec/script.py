"""A job's batch script, working directory, standard streams and umask.

The options follow Slurm's `sbatch`, so that existing scripts work. Paths are resolved inside the task. Files are opened
with the permissions of the job's user only, so redirection requires a local account on the nodes.
"""

from msgspec.structs import replace

from scheduler.model.spec.part import Part, require
from scheduler.model.spec.script_component import ScriptComponent

TEXT_BYTES_MAX = 4 << 20
SENT_BYTES_MAX = 32 << 10
"""A longer script stays at the job's home instead of being sent with every admission request."""
PATH_LENGTH_MAX = 4096
TITLE_LENGTH_MAX = 1024
COMMENT_LENGTH_MAX = 16 << 10
TASKS_MAX = 1_000_000


class Script(Part, frozen=True):
    """A batch script, and the working directory, standard streams and umask of a task's command."""

    text: str = ""
    """The script to run. A job with a script has no `argv`."""
    arguments: tuple[str, ...] = ()
    directory: str = ""
    umask: int = 0o022
    stdin: str = ""
    stdout: str = ""
    stderr: str = ""
    append: bool = False
    tasks: int = 1
    """The total number of tasks that the script may start."""
    text_at_home: bool = False
    """Whether nodes must fetch the text from the job's home. Users cannot set this field."""
    title: str = ""
    """The job name as submitted, if it is not a valid Fofoca job name."""
    comment: str = ""
    """A free-form comment from the submitter."""
    file: str = ""
    """The path that the script was read from."""
    components: tuple[ScriptComponent, ...] = ()

    @property
    def has_text(self) -> bool:
        return bool(self.text) or self.text_at_home

    @property
    def has_files(self) -> bool:
        """Whether any standard stream is redirected to or from a file."""
        return bool(self.stdin or self.stdout or self.stderr)


def check(script: Script) -> None:
    text = script.text
    require(
        len(text.encode()) <= TEXT_BYTES_MAX, "script.text", f"{len(text)} characters", "A script can be at most 4 MiB."
    )
    require(
        not text or text.startswith("#!"),
        "script.text",
        text[:40],
        "The script must start with #! and an interpreter, such as #!/bin/sh.",
    )
    for field in ("text", "directory", "stdin", "stdout", "stderr", "title", "comment", "file"):
        require("\0" not in getattr(script, field), f"script.{field}", "", "The value must not contain NUL bytes.")
    require(
        not any("\0" in argument for argument in script.arguments),
        "script.arguments",
        "",
        "The arguments must not contain NUL bytes.",
    )
    for field in ("stdin", "stdout", "stderr", "file"):
        path = getattr(script, field)
        require(
            len(path) <= PATH_LENGTH_MAX and "\n" not in path,
            f"script.{field}",
            path[:80],
            f"Use a path of at most {PATH_LENGTH_MAX} characters without line breaks.",
        )
    title = script.title
    comment = script.comment
    require(
        len(title) <= TITLE_LENGTH_MAX and "\n" not in title,
        "script.title",
        title[:80],
        f"Use a single line of at most {TITLE_LENGTH_MAX} characters.",
    )
    require(
        len(comment) <= COMMENT_LENGTH_MAX,
        "script.comment",
        comment[:80],
        f"Use at most {COMMENT_LENGTH_MAX:,} characters.",
    )
    directory = script.directory
    valid = not directory or (directory.startswith("/") and len(directory) <= PATH_LENGTH_MAX and "\n" not in directory)
    require(valid, "script.directory", directory[:80], "Use an absolute path.")
    require(0 <= script.umask <= 0o777, "script.umask", script.umask, "Use a number from 0 to 511 (octal 0777).")
    require(
        not script.text_at_home,
        "script.text_at_home",
        True,
        "This field is internal and cannot be set in a submission.",
    )
    require(1 <= script.tasks <= TASKS_MAX, "script.tasks", script.tasks, f"Use a number from 1 to {TASKS_MAX}.")


def as_sent(script: Script) -> Script:
    """Return the script in the form that is sent to executing nodes, which omits a large text."""
    large = len(script.text) > SENT_BYTES_MAX
    return replace(script, text="", text_at_home=True) if large else script
