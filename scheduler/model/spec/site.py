"""The part of a job spec that a site's controller adds to the site's containers. Users cannot set it."""

import msgspec


class SiteMemory(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The memory that a site's container may need. Unlike its request, it never makes the container wait."""

    peak_bytes: int
    """The site's measured peak, or 0 if it has none."""
    expected_bytes: int
    """The peak plus a margin, which is wider for a site with little history."""
