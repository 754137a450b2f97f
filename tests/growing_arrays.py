"""Batch tasks that exhaust a node with 400M of memory and a memory ratio of 2, and the services beside them."""

SMALL = ("--image", "busybox", "--cpu", "100m", "--stop-grace", "0")
CACHE = "mkfifo /tmp/unread; exec dd if=/dev/zero bs=48M count=1 1<>/tmp/unread"
SERVICES = {
    "small": (*SMALL, "--memory", "16M", "--", "sleep", "9000"),
    "cache": (*SMALL, "--memory", "64M", "--limit-memory", "128M", "--", "sh", "-c", CACHE),
}
"""The arguments of `service deploy`. Both services stay within their requests, and exit if the kernel kills them."""


def growing_array(tasks: int, hold_s: int) -> tuple[str, ...]:
    """Return the arguments of `submit` for tasks that grow to 120M in two steps, and fail if they lose a process."""
    step = f"dd if=/dev/zero bs=60M count=1 | {{ head -c 1; sleep {hold_s}; cat; }} >/dev/null"
    script = f"set -o pipefail; ({step}) & sleep 0.5; {step} && wait $!"
    return (*SMALL, "--memory", "140M", "--array", f"1-{tasks}", "--", "sh", "-c", script)
