"""Studies: tune and compare arms across model sizes and token budgets.

This package is optional: the core does not import it. Start with planner.py and step.py.

A study's next runs, decisions and report follow from its definition and the outcomes of its runs. No decision is
stored, so a new definition extends or corrects a study, and a changed outcome changes whatever depended on it.
changes/ applies such definitions, and presentation/ shows the results.

campaign.yaml      the definition, which users may edit (changes/file_edits.py); it marks the setup as complete
search.json        the definition as it was composed, its corrections, its stages and their templates (storage.py)
losses.json        every run of these templates that was ever planned, with its outcome (ledger.py)
cluster.json       the launcher and the current job arrays (rounds.py)
deeper.yaml        a deeper study that searches more settings (deeper_study.py)
runs/STAGE/        the tuning runs
confirm/STAGE/     the runs on new seeds
long/STAGE/        the baseline with twice the tokens
stages/ROUND/      the plan, configs and logs of a job array; see launch/paths.py
"""
