"""Export a study as a cleaned copy of its folder, which the study's usual readers open.

    campaign.yaml, search.json, losses.json    as in the study, but without its launcher
    runs/, confirm/, long/                     each run's records, without weights, logs and samples
    repeat.sh, repeat/                         the script that repeats the study, and the files of its working directory
    README.md, SHA256SUMS

Only files that llama_c4 knows by name are copied, so no other file of the author can reach an export.
"""
