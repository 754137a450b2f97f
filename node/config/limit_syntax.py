"""Parse disk rates and rlimits with the rules of `fofoca.limit_syntax`. The parsers raise InvalidValue."""

from fofoca import limit_syntax
from node.base.notation.client_parsers import adapted

parse_rates = adapted(limit_syntax.parse_rates)
parse_bounds = adapted(limit_syntax.parse_bounds)
parse_amount = adapted(limit_syntax.parse_amount)
