"""A placement policy that avoids stranded capacity, such as free GPUs on a node without free cores."""


def score(request, node):
    """Prefer the node whose resources run out together, and then the fullest one."""
    left = node.free - request
    shares = []
    for resource in ("cpu", "memory", "gpu"):
        if node.capacity.get(resource):
            shares.append(left.get(resource) / node.capacity.get(resource))
    stranded = max(shares) - min(shares)
    return -2 * stranded - min(shares)
