"""Statistics of losses: how sure a difference is, and what it would take to be surer. Numbers in, numbers out."""
