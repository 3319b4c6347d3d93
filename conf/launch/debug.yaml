# Run jobs in the submitting process.
code_change: tell
