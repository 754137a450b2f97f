"""The generators of the reference pages, the manual page and the client's requests and types."""
