"""Read run folders as summaries, labels and final losses."""
