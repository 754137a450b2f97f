"""Parse points in time with the rules of `fofoca.timestamps`. The parsers raise InvalidValue."""

from fofoca import timestamps
from node.base.notation.client_parsers import adapted

parse_timestamp = adapted(timestamps.parse_timestamp)
parse_since = adapted(timestamps.parse_since)
