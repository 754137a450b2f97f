"""Parses and formats what people write: amounts, times, lists of hosts, job ids and dependencies, and their files."""
