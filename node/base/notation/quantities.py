"""Parse CPU amounts, sizes and durations with the rules of `fofoca.quantities`."""

from fofoca import quantities
from node.base.notation.client_parsers import adapted

parse_cpu = adapted(quantities.parse_cpu)
parse_size = adapted(quantities.parse_size)
parse_duration = adapted(quantities.parse_duration)
