"""Send email through the host's sendmail program, which handles delivery."""

import subprocess
from collections.abc import Sequence
from email.charset import QP, Charset
from email.header import Header
from email.mime.text import MIMEText
from email.policy import compat32

import trio

from node.agent.notify.errors import DeliveryError
from node.base.plain_text import printable
from node.base.processes import run_process

SENDMAIL = "/usr/sbin/sendmail"
TIMEOUT_S = 30.0
LINE_LENGTH_MAX = 998
"""The line length limit of RFC 5322. The subject is not folded, because people filter their email by it."""
UTF8 = Charset("utf-8")
UTF8.body_encoding = QP
TRY_LATER = 75
"""EX_TEMPFAIL of sysexits(3)."""


def message(to: str, subject: str, lines: Sequence[str]) -> bytes:
    """Encode an email. The subject contains the job name, so it is sanitized to prevent header injection."""
    texts = [printable(line) for line in lines]
    is_plain_body = all(line.isascii() and len(line) <= LINE_LENGTH_MAX for line in texts)
    charset = "us-ascii" if is_plain_body else UTF8
    email_message = MIMEText("\n".join(texts) + "\n", "plain", charset)  # type: ignore[arg-type]
    clean_subject = printable(" ".join(subject.split()))
    # EmailMessage would decode encoded words in the subject, including line breaks.
    is_plain_subject = clean_subject.isascii() and "=?" not in clean_subject
    email_message["To"] = to
    header = clean_subject if is_plain_subject else Header(clean_subject, "utf-8", LINE_LENGTH_MAX)
    email_message["Subject"] = header  # type: ignore[assignment]
    email_message["Auto-Submitted"] = "auto-generated"
    return email_message.as_bytes(policy=compat32.clone(max_line_length=LINE_LENGTH_MAX))


async def send(program: str | None, to: str, subject: str, lines: Sequence[str]) -> None:
    path = program or SENDMAIL
    content = message(to, subject, lines)
    try:
        with trio.fail_after(TIMEOUT_S):
            process = await run_process([path, "-i", "--", to], stdin=content)
    except trio.TooSlowError:
        raise DeliveryError(f"{path} timed out after {TIMEOUT_S:g} s", retryable=True) from None
    except OSError as error:
        raise DeliveryError(f"cannot run {path} (notify.sendmail): {error.strerror}", retryable=False) from None
    if process.returncode:
        raise DeliveryError(_failure_reason(process), retryable=process.returncode == TRY_LATER)


def _failure_reason(process: subprocess.CompletedProcess[bytes]) -> str:
    output_lines = (process.stderr or process.stdout or b"").decode(errors="replace").strip().splitlines()
    return f"exit code {process.returncode}: {output_lines[-1] if output_lines else 'no output'}"
