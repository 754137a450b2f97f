"""The options for job notifications. Only the job's home reads them and sends the notifications."""

import enum
import re

from scheduler.model.spec.part import Part, require

URL_LENGTH_MAX = 2_000
ADDRESSES_MAX = 10
URL = re.compile(r"https?://[^\s/?#@]+(?:[/?][^\s#]*)?", re.ASCII)
MAIL = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._%+-]{0,63}(?:@[A-Za-z0-9][A-Za-z0-9.-]{0,252})?", re.ASCII)


class Occasion(enum.StrEnum):
    BEGIN = "begin"
    END = "end"
    FAIL = "fail"
    REQUEUE = "requeue"


class Notify(Part, frozen=True):
    """The recipients of notifications, and the events that trigger them.

    `end` matches any final state, and `fail` matches any final state except success.
    """

    url: str = ""
    mail: str = ""
    on: tuple[Occasion, ...] = (Occasion.END, Occasion.FAIL)

    @property
    def addresses(self) -> list[str]:
        """The email addresses in the comma-separated `mail` field."""
        return [address.strip() for address in self.mail.split(",") if address.strip()]


def check(notify: Notify) -> None:
    url = notify.url
    mail = notify.mail
    valid = not url or (len(url) <= URL_LENGTH_MAX and URL.fullmatch(url) is not None)
    require(valid, "notify.url", url[:80], "Use an http:// or https:// URL without a user name or a fragment.")
    if notify.addresses:
        valid = len(notify.addresses) <= ADDRESSES_MAX and all(map(MAIL.fullmatch, notify.addresses))
    else:
        valid = not mail or MAIL.fullmatch(mail) is not None
    require(
        valid,
        "notify.mail",
        mail[:80],
        f"Use up to {ADDRESSES_MAX} user names or email addresses, such as ana@example.org.",
    )
    require(notify.on, "notify.on", notify.on, f"Use one or more of: {', '.join(Occasion)}.")
