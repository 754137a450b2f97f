"""The entries that services add to the event log."""

from scheduler.core.effects import Effects
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.service import Service


def emit_service_event(fx: Effects, service: Service, kind: NoticeKind, text: str, by: str = "") -> None:
    fx.notify(Notice(kind, format_notice_text(text), owner=service.owner, service=service.name, by=by))
