"""Describe the work of a stored campaign, from whose cost a resumed campaign derives its jobs' time limits."""

from llama_c4.config.stored import load_config
from llama_c4.launch.campaign.driver import Campaign
from llama_c4.launch.campaign.plans import read_candidates
from llama_c4.launch.paths import array_folder
from llama_c4.launch.stored_jobs import read_hydra_settings
from llama_c4.launch.workload import Workload
from llama_c4.run.sweep import Job


def describe_stored_workload(campaign: Campaign) -> Workload:
    """Describe each stage by its stored candidates. The campaign's finished runs provide the throughputs."""
    folder = campaign.folder
    runs: dict[str, list[Job]] = {}
    for stage in campaign.definition.stages:
        runs[stage] = []
        for run in read_candidates(folder, stage):
            runs[stage].append(Job(0, tuple(run.overrides), run.label, load_config(folder / run.config)))
    return Workload(
        runs=runs,
        max_runs={stage: campaign.definition.max_runs(stage) for stage in runs},
        outputs=folder,
        launcher=campaign.launcher,
        arrays=campaign.arrays,
        list_hydra_settings=lambda stage: read_hydra_settings(array_folder(folder, stage)),
    )
