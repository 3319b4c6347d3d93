"""The commands for campaigns (sequences of sweeps): `campaign`, `status`, `collect`, `cancel` and `resume`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from llama_c4.campaign.candidates import CandidateRun
from llama_c4.campaign.driver import Campaign, build_stages, open_campaign, set_up_campaign
from llama_c4.campaign.paths import DEFINITION_FILE, stage_folder
from llama_c4.campaign.plans import read_candidates
from llama_c4.campaign.race import format_race_forecast
from llama_c4.campaign.resources import configure_campaign
from llama_c4.campaign.results import read_results, write_results
from llama_c4.campaign.schema import CampaignDefinition
from llama_c4.campaign.tables import format_rankings, format_status_table
from llama_c4.config.compose import load_config
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_count, quote_path
from llama_c4.config.yaml_io import read_text
from llama_c4.launch.clusters import load_cluster
from llama_c4.launch.monitor import submit_and_wait
from llama_c4.launch.stages import SUCCESSFUL_STATES, Cluster, Stage
from llama_c4.launch.stored_jobs import store_code_digests
from llama_c4.launch.sweeps.cost_forecast import (
    check_data,
    forecast_stages,
    format_forecast,
    parse_rates,
    predict_device,
    read_throughputs,
)
from llama_c4.log import get_logger
from llama_c4.run.code_changes import resolve_code_changes
from llama_c4.runtime.stop_signals import EXIT_STOPPED

logger = get_logger(__name__)

OUTPUTS_DIR = Path("outputs")
ACCEPT_OVERRIDE = "run.code_change=accept"


def run_campaign(
    file: Path,
    *,
    on: str | None,
    folder: Path | None,
    rates: Sequence[str],
    dry_run: bool,
    overrides: Sequence[str] = (),
    outputs: Path = OUTPUTS_DIR,
) -> int:
    """Submit or resume a campaign. With a local launcher or deferred jobs, wait until its jobs have ended.

    Args:
        file: A campaign file, or the name of a built-in campaign.
        on: The launcher given with `--on`, if any.
        folder: The campaign's folder; None means outputs/campaigns/NAME.
        rates: Throughputs for the cost forecast in tokens per second, as NUMBER or STAGE=NUMBER.
        dry_run: Print the forecast and the jobs without writing or submitting anything.
        overrides: Run settings, config directories, the launcher and its settings, and `ACCEPT_OVERRIDE`.
        outputs: The directory whose finished runs provide throughputs for the forecast.
    Returns:
        The exit code. If this process waited for the jobs, it is `EXIT_STOPPED` (75) if a job was stopped, or else 1 if
        a job did not succeed. Otherwise it is 0.
    Raises:
        ConfigError: The file, a run or a token cache is invalid, or the folder holds another campaign.
    """
    definition, folder, on, candidates, stages = configure_campaign(
        file, [text for text in overrides if text != ACCEPT_OVERRIDE], outputs=outputs, folder=folder, on=on
    )
    cluster = load_cluster(on)
    num_jobs = {stage: definition.max_runs(stage) for stage in definition.stages}
    device = predict_device(is_local=cluster.is_local, gpus=stages[0].resources.num_gpus)
    stage_forecasts = forecast_stages(
        num_jobs,
        candidates,
        user_rates=parse_rates(rates),
        history=read_throughputs(outputs),
        device=device,
        stages=stages,
    )
    show = print if dry_run else logger.info  # the forecast is the result of a dry run
    show(f"campaign {definition.name} in {folder}, on {on}\n{format_forecast(stage_forecasts)}")
    for line in format_race_forecast(
        definition, stage_forecasts, gpus={stage.name: stage.resources.num_gpus or 0 for stage in stages}
    ):
        show(line)
    rejections = cluster.check_stages(stages)
    data_errors = check_data([run for runs in candidates.values() for run in runs])
    if dry_run:
        print(_format_dry_run(definition, stages, candidates, folder))
        for line in (*rejections, *data_errors):
            print(f"would be rejected: {line}")
        return 0
    if rejections or data_errors:
        raise ConfigError(*rejections, *data_errors)
    if (folder / DEFINITION_FILE).is_file():
        _resolve_code_changes(open_campaign(folder), accept=ACCEPT_OVERRIDE in overrides)
    campaign = set_up_campaign(definition, candidates, folder, on=on)
    return _submit_and_wait(campaign, cluster)


def show_status(folder: Path) -> int:
    """Print the status of every job and run."""
    campaign = open_campaign(folder)
    # `campaign.on` is the name of the launcher.
    statuses = load_cluster(campaign.on).read_statuses(folder, build_stages(campaign.definition, on=campaign.on))
    print(format_status_table(statuses, read_results(campaign)))
    return 0


def collect(folder: Path) -> int:
    """Print the rankings, and write comparison.json and an experiment file for each of the best configurations."""
    campaign = open_campaign(folder)
    results = read_results(campaign)
    print(format_rankings(results))
    for path in write_results(campaign, results):
        logger.info(f"wrote {path}")
    return 0


def cancel(folder: Path) -> int:
    """Cancel all pending and running jobs. The runs keep their checkpoints."""
    campaign = open_campaign(folder)
    load_cluster(campaign.on).cancel(folder, build_stages(campaign.definition, on=campaign.on))
    logger.info(f"cancelled; resume with `llama-c4 resume {quote_path(folder)}`")
    return 0


def resume(folder: Path, overrides: Sequence[str] = ()) -> int:
    """Resubmit the failed, stopped and cancelled jobs, and return an exit code as `run_campaign` does."""
    if unknown := [text for text in overrides if text != ACCEPT_OVERRIDE]:
        raise ConfigError(f"{unknown[0]}: resume takes only {ACCEPT_OVERRIDE}. Remove it.")
    campaign = open_campaign(folder)
    cluster = load_cluster(campaign.on)
    _resolve_code_changes(campaign, accept=bool(overrides))
    return _submit_and_wait(campaign, cluster)


def _resolve_code_changes(campaign: Campaign, *, accept: bool) -> None:
    """Check that the user's code is that of the existing runs, and then let the jobs train with it."""
    folder, policy = campaign.folder, ACCEPT_OVERRIDE if accept else "run.code_change=refuse"
    runs = {
        stage: [
            (load_config(folder / run.config, [policy]), folder / run.run)
            for run in read_candidates(folder, stage)
            if re.search("class_path|_target_", read_text(folder / run.config))  # faster than validating every config
        ]
        for stage in campaign.definition.stages
    }
    hint = "or start again in another --folder (promotions compare all runs)"
    resolve_code_changes((run for stage_runs in runs.values() for run in stage_runs), restart_hint=hint)
    for stage, stage_runs in runs.items():
        store_code_digests(stage_folder(folder, stage), [config for config, _ in stage_runs])


def _submit_and_wait(campaign: Campaign, cluster: Cluster) -> int:
    """Submit the missing jobs and return the exit code. Wait for local and deferred jobs, unless detaching."""
    folder, stages = campaign.folder, build_stages(campaign.definition, on=campaign.on)
    statuses = submit_and_wait(folder, stages, on=campaign.on, cluster=cluster, only_if_needed=True)
    if not statuses:
        logger.info(
            f"submitted jobs run without this process; check on them with `llama-c4 status {quote_path(folder)}`"
        )
        return 0
    print(format_rankings(read_results(campaign)))
    logger.info(f"plot the results with `llama-c4 report {quote_path(folder)} --out report.html`")
    states = {status.state for status in statuses}
    return EXIT_STOPPED if "stopped" in states else int(not states <= set(SUCCESSFUL_STATES))


def _format_dry_run(
    definition: CampaignDefinition,
    stages: Sequence[Stage],
    candidates: Mapping[str, Sequence[CandidateRun]],
    folder: Path,
) -> str:
    """Format the job graph, and the equivalent `llama-c4 train` command of each candidate run."""
    lines = ["", "jobs:"]
    for stage in stages:
        dependency = f"after {', '.join(stage.after)} {stage.condition}" if stage.after else "no dependency"
        lines.append(f"  {stage.name}: {stage.num_slots} x {stage.call}, {dependency}")
    for name, runs in candidates.items():
        num_slots = definition.max_runs(name)
        remark = "" if num_slots == len(runs) else f", chosen by promotion from these {len(runs)} candidates"
        lines += ["", f"stage {name}: {format_count(num_slots, 'run')}{remark}"]
        lines += [f"  {run.label}\n    llama-c4 train {shlex.join(run.overrides)}" for run in runs]
    return "\n".join([*lines, "", f"nothing was written; without --dry-run the campaign is stored in {folder}"])
