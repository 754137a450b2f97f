"""What all that speaks HTTP on the wire shares: reading heads, taking connections, keeping them open."""
