"""The commands about campaigns: submit one, or look at the folder of one from anywhere."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from llama_c4.campaign.candidates import CandidateRun
from llama_c4.campaign.definition import CampaignDefinition
from llama_c4.campaign.driver import Campaign, open_campaign, set_up, stages_of, submit
from llama_c4.campaign.race import race_lines
from llama_c4.campaign.resources import configure_campaign
from llama_c4.campaign.results import read_results, write_results
from llama_c4.campaign.tables import ranking_table, status_table
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import counted, path_word
from llama_c4.launch.clusters import cluster_named
from llama_c4.launch.stages import GOOD, Cluster, Stage
from llama_c4.launch.sweeps.cost_forecast import (
    data_faults,
    expected_device,
    forecast_table,
    forecasts,
    known_rates,
    rates_of,
)
from llama_c4.runtime.stop_signals import EXIT_STOPPED

OUTPUTS = Path("outputs")


def run_campaign(
    file: Path,
    *,
    on: str | None,
    folder: Path | None,
    rates: Sequence[str],
    dry_run: bool,
    overrides: Sequence[str] = (),
    outputs: Path = OUTPUTS,
) -> int:
    """Submit a campaign, or continue it; where its jobs need this process, stay until they have ended.

    Args:
        file: A campaign file, or the name of one that ships.
        folder: Of the campaign; None takes outputs/campaigns/NAME.
        rates: Targets per second for the forecast, as NUMBER or STAGE=NUMBER.
        overrides: Config folders, the launcher and its settings, as typed.
        outputs: Where finished runs lie.
    Returns:
        0, or 1 where a job that was waited for did not end well.
    Raises:
        ConfigError: The file, a run of it, or the tokens for one are faulty; or the folder holds another campaign.
    """
    definition, folder, on, candidates, stages = configure_campaign(
        file, overrides, outputs=outputs, folder=folder, on=on
    )
    cluster = cluster_named(on)
    num_jobs = {stage: definition.num_slots(stage) for stage in definition.stages}
    device = expected_device(is_here=cluster.is_here, gpus=stages[0].resources.num_gpus)
    expected = forecasts(num_jobs, candidates, given=rates_of(rates), known=known_rates(outputs), device=device)
    print(f"campaign {definition.name} in {folder}, on {on}\n{forecast_table(expected)}", flush=True)
    for line in race_lines(definition, expected, gpus={stage.name: stage.resources.num_gpus or 0 for stage in stages}):
        print(line, flush=True)
    refused = cluster.refusals(stages)
    missing = [f"stages.{stage}: {fault}" for stage, runs in candidates.items() for fault in data_faults(runs)]
    if dry_run:
        print(_dry_run(definition, stages, candidates, folder))
        for line in (*refused, *missing):
            print(f"would be refused: {line}")
        return 0
    if refused or missing:
        raise ConfigError(*refused, *missing)
    campaign = set_up(definition, candidates, folder, on=on)
    return _submit(campaign, cluster)


def show_status(folder: Path) -> int:
    """Print how every job and run stands."""
    campaign = open_campaign(folder)
    statuses = cluster_named(campaign.on).statuses(folder, stages_of(campaign.definition, on=campaign.on))
    print(status_table(statuses, read_results(campaign)))
    return 0


def collect(folder: Path) -> int:
    """Print the rankings, and write comparison.json and the presets."""
    campaign = open_campaign(folder)
    results = read_results(campaign)
    print(ranking_table(results))
    for path in write_results(campaign, results):
        print(f"wrote {path}")
    return 0


def cancel(folder: Path) -> int:
    """End all jobs that have not ended; runs keep the states that they have."""
    campaign = open_campaign(folder)
    cluster_named(campaign.on).cancel(folder, stages_of(campaign.definition, on=campaign.on))
    print(f"cancelled; llama-c4 resume {path_word(folder)} goes on")
    return 0


def resume(folder: Path) -> int:
    """Submit again what did not end well. Returns as `run_campaign`."""
    campaign = open_campaign(folder)
    cluster = cluster_named(campaign.on)
    return _submit(campaign, cluster)


def _submit(campaign: Campaign, cluster: Cluster) -> int:
    """Submit what is missing, and stay until the jobs have ended where they need this process; the exit code."""
    new = submit(campaign, cluster)
    folder, stages = campaign.folder, stages_of(campaign.definition, on=campaign.on)
    is_left_alone = any(stage.resources.detach for stage in stages)
    if is_left_alone or not cluster.is_here:
        cluster.leave(folder)
        told = f"{counted(new, 'job')} submitted; nothing has to stay alive here"
        print(f"{told}. From anywhere: llama-c4 status {path_word(folder)}")
        return 0
    cluster.wait(folder, stages, tell=lambda line: print(line, flush=True))
    print(ranking_table(read_results(campaign)))
    print(f"llama-c4 report {path_word(folder)} --out report.html draws them")
    states = {status.state for status in cluster.statuses(folder, stages)}
    return EXIT_STOPPED if "stopped" in states else int(not states <= set(GOOD))


def _dry_run(
    definition: CampaignDefinition,
    stages: Sequence[Stage],
    candidates: Mapping[str, Sequence[CandidateRun]],
    folder: Path,
) -> str:
    """Jobs, configurations and the commands that each would be alone."""
    lines = ["", "jobs:"]
    for stage in stages:
        after = f"after {', '.join(stage.after)} {stage.condition}" if stage.after else "at once"
        lines.append(f"  {stage.name}: {stage.num_slots} x {stage.call}, {after}")
    for name, runs in candidates.items():
        num_slots = definition.num_slots(name)
        which = "" if num_slots == len(runs) else f", of these {len(runs)} the {num_slots} whose recipes are promoted"
        lines += ["", f"stage {name}: {counted(num_slots, 'run')}{which}"]
        lines += [f"  {run.label}\n    llama-c4 train {shlex.join(run.overrides)}" for run in runs]
    return "\n".join([*lines, "", f"nothing was written; without --dry-run all of it goes to {folder}"])
