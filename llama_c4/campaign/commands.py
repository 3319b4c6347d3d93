"""The campaign commands: `campaign`, `status`, `collect`, `cancel` and `resume`."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from llama_c4.campaign.candidates import CandidateRun
from llama_c4.campaign.driver import Campaign, open_campaign, set_up, stages_of, submit
from llama_c4.campaign.race import race_lines
from llama_c4.campaign.resources import configure_campaign
from llama_c4.campaign.results import read_results, write_results
from llama_c4.campaign.schema import CampaignDefinition
from llama_c4.campaign.tables import ranking_table, status_table
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import counted, path_word
from llama_c4.launch.clusters import cluster_named
from llama_c4.launch.stages import GOOD, Cluster, Stage
from llama_c4.launch.sweeps.cost_forecast import (
    check_data,
    expected_device,
    forecast_table,
    forecasts,
    known_rates,
    rates_of,
)
from llama_c4.log import get_logger
from llama_c4.runtime.stop_signals import EXIT_STOPPED

logger = get_logger(__name__)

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
    """Submit or resume a campaign. With a local launcher, wait until its jobs have ended.

    Args:
        file: A campaign file, or the name of a built-in campaign.
        folder: The campaign's folder; None means outputs/campaigns/NAME.
        rates: Throughputs for the forecast in targets per second, as NUMBER or STAGE=NUMBER.
        overrides: Config directories, the launcher and its settings, from the command line.
        outputs: The directory that is searched for finished runs.
    Returns:
        0, 1 if an awaited job did not succeed, or 75 if one was stopped.
    Raises:
        ConfigError: The file, a run or a token cache is invalid, or the folder holds another campaign.
    """
    definition, folder, on, candidates, stages = configure_campaign(
        file, overrides, outputs=outputs, folder=folder, on=on
    )
    cluster = cluster_named(on)
    num_jobs = {stage: definition.num_slots(stage) for stage in definition.stages}
    device = expected_device(is_local=cluster.is_here, gpus=stages[0].resources.num_gpus)
    stage_forecasts = forecasts(
        num_jobs, candidates, given=rates_of(rates), history=known_rates(outputs), device=device
    )
    print(f"campaign {definition.name} in {folder}, on {on}\n{forecast_table(stage_forecasts)}", flush=True)
    for line in race_lines(
        definition, stage_forecasts, gpus={stage.name: stage.resources.num_gpus or 0 for stage in stages}
    ):
        print(line, flush=True)
    rejections = cluster.check_stages(stages)
    data_errors = [f"stages.{stage}: {message}" for stage, runs in candidates.items() for message in check_data(runs)]
    if dry_run:
        print(_format_dry_run(definition, stages, candidates, folder))
        for line in (*rejections, *data_errors):
            print(f"would be rejected: {line}")
        return 0
    if rejections or data_errors:
        raise ConfigError(*rejections, *data_errors)
    campaign = set_up(definition, candidates, folder, on=on)
    return _submit_and_wait(campaign, cluster)


def show_status(folder: Path) -> int:
    """Print the status of every job and run."""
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
        logger.info(f"wrote {path}")
    return 0


def cancel(folder: Path) -> int:
    """Cancel all pending and running jobs. The runs keep their checkpoints."""
    campaign = open_campaign(folder)
    cluster_named(campaign.on).cancel(folder, stages_of(campaign.definition, on=campaign.on))
    logger.info(f"cancelled; resume with `llama-c4 resume {path_word(folder)}`")
    return 0


def resume(folder: Path) -> int:
    """Resubmit the failed, stopped and cancelled jobs, and return an exit code as `run_campaign` does."""
    campaign = open_campaign(folder)
    cluster = cluster_named(campaign.on)
    return _submit_and_wait(campaign, cluster)


def _submit_and_wait(campaign: Campaign, cluster: Cluster) -> int:
    """Submit the missing jobs, wait for them if they need this process as their driver, and return the exit code."""
    num_new = submit(campaign, cluster)
    folder, stages = campaign.folder, stages_of(campaign.definition, on=campaign.on)
    is_detached = any(stage.resources.detach for stage in stages)
    if is_detached or not cluster.is_here:
        cluster.leave(folder)
        hint = f"check on them with `llama-c4 status {path_word(folder)}`"
        logger.info(f"{counted(num_new, 'job')} submitted; they run without this process, so {hint}")
        return 0
    cluster.wait(folder, stages)
    print(ranking_table(read_results(campaign)))
    logger.info(f"plot the results with `llama-c4 report {path_word(folder)} --out report.html`")
    states = {status.state for status in cluster.statuses(folder, stages)}
    return EXIT_STOPPED if "stopped" in states else int(not states <= set(GOOD))


def _format_dry_run(
    definition: CampaignDefinition,
    stages: Sequence[Stage],
    candidates: Mapping[str, Sequence[CandidateRun]],
    folder: Path,
) -> str:
    """Format the job graph, and the equivalent `llama-c4 train` command of each candidate run."""
    lines = ["", "jobs:"]
    for stage in stages:
        after = f"after {', '.join(stage.after)} {stage.condition}" if stage.after else "no dependency"
        lines.append(f"  {stage.name}: {stage.num_slots} x {stage.call}, {after}")
    for name, runs in candidates.items():
        num_slots = definition.num_slots(name)
        remark = "" if num_slots == len(runs) else f", chosen by promotion from these {len(runs)} candidates"
        lines += ["", f"stage {name}: {counted(num_slots, 'run')}{remark}"]
        lines += [f"  {run.label}\n    llama-c4 train {shlex.join(run.overrides)}" for run in runs]
    return "\n".join([*lines, "", f"nothing was written; without --dry-run the campaign is stored in {folder}"])
