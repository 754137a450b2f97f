"""Sends a mail by the host's own mail program, which knows how mail leaves this site."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from email.charset import QP, Charset
from email.header import Header
from email.mime.text import MIMEText
from email.policy import compat32

import trio

from node.agent.notify.web import NotTold
from node.base.plain_text import printable

SENDMAIL = "/usr/sbin/sendmail"
TIMEOUT_S = 30.0
LINE_LENGTH_MAX = 998
"""The maximum of RFC 5322. The subject is kept on one line, because people sort their mail by it."""
UTF8 = Charset("utf-8")
UTF8.body_encoding = QP
TRY_LATER = 75
"""EX_TEMPFAIL of sysexits(3)."""


def message(to: str, subject: str, lines: Sequence[str]) -> bytes:
    """Return a mail. Its subject has the job's name, which can't add headers."""
    texts = [printable(line) for line in lines]
    simple = all(line.isascii() and len(line) <= LINE_LENGTH_MAX for line in texts)
    made = MIMEText("\n".join(texts) + "\n", "plain", "us-ascii" if simple else UTF8)  # type: ignore[arg-type]
    about = printable(" ".join(subject.split()))
    # EmailMessage would take encoded words in it for what they encode, line ends too.
    plain = about.isascii() and "=?" not in about
    made["To"], made["Subject"] = to, about if plain else Header(about, "utf-8", LINE_LENGTH_MAX)  # type: ignore[assignment]
    made["Auto-Submitted"] = "auto-generated"
    return made.as_bytes(policy=compat32.clone(max_line_length=LINE_LENGTH_MAX))


async def send(program: str | None, to: str, subject: str, lines: Sequence[str]) -> None:
    path = program or SENDMAIL
    content = message(to, subject, lines)
    try:
        with trio.fail_after(TIMEOUT_S):
            done = await trio.run_process(
                [path, "-i", "--", to], stdin=content, capture_stdout=True, capture_stderr=True, check=False
            )
    except trio.TooSlowError:
        raise NotTold(f"{path} timed out after {TIMEOUT_S:g} s", later=True) from None
    except OSError as error:
        raise NotTold(f"cannot run {path} (notify.sendmail): {error.strerror}", later=False) from None
    if done.returncode:
        raise NotTold(_why(done), later=done.returncode == TRY_LATER)


def _why(done: subprocess.CompletedProcess[bytes]) -> str:
    said = (done.stderr or done.stdout or b"").decode(errors="replace").strip().splitlines()
    return f"exit code {done.returncode}: {said[-1] if said else 'no output'}"
