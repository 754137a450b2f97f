"""Optional features. Only the API, the agent's assembly and the commands may import them."""
