"""Notify job owners by webhook or email when a job starts, finishes or is requeued.

Start with `Notifier` in `notifier.py`, which persists and retries notifications. `web.py` and `mail.py` deliver them,
`texts.py` formats them, and `addresses.py` and `cluster_access.py` restrict the addresses that webhooks may use.
"""
