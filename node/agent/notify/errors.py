"""The error of a notification's delivery."""

from node.base.errors import NodeError


class DeliveryError(NodeError):
    """A notification could not be delivered. If `retryable`, an attempt after at least `delay_s` may succeed."""

    def __init__(self, reason: str, *, retryable: bool, delay_s: float = 0.0) -> None:
        super().__init__(reason)
        self.retryable = retryable
        self.delay_s = delay_s
