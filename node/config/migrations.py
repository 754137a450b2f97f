"""The names that configuration files of releases up to 0.10 can have. The agent never rewrites an operator's file."""

EARLIER_NAMES = {"door": "gateway", "stand_in": "failover", "stand_in_after_s": "failover_after_s"}
"""The current name of each renamed section and key."""
