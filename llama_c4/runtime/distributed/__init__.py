"""Training on several ranks: the process group, its startup, and the detection of failed or frozen ranks."""
