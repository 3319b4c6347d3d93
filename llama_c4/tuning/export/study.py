"""Write the export of a study: its own files, its runs' records, its repetition and its README.md."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import escape_control_characters, format_count, quote_path
from llama_c4.config.overrides.from_config import format_override
from llama_c4.config.schema import RunConfig
from llama_c4.config.yaml_io import parse_tree, write_tree
from llama_c4.launch.campaign.paths import DEFINITION_FILE
from llama_c4.launch.settings.launcher_config import LAUNCHER_GROUP
from llama_c4.log import get_logger
from llama_c4.results.document import Block, Bullets, Code, Paragraph, Section, mark_code
from llama_c4.results.published.dataset_card import write_readme
from llama_c4.results.question import QUESTION_FILE, read_question
from llama_c4.results.runs.evaluations import list_evaluated_caches
from llama_c4.results.runs.run_summary import RunSummary, find_run_folders, read_run
from llama_c4.run.hydra.description import describe_job
from llama_c4.run.published.cleaning import clean
from llama_c4.run.published.export import check_exported_runs, create_dataset_export
from llama_c4.run.published.repeat import list_input_variables
from llama_c4.runtime.atomic_io import write_json
from llama_c4.storage.checkpoint.paths import REPEAT_SCRIPT, SEARCH_FILE, is_exported_study
from llama_c4.tuning.export.config_files import ConfigFiles
from llama_c4.tuning.export.records import OMITTED_MESSAGE, copy_run_records
from llama_c4.tuning.export.repetition import CACHE_KEY, REPEAT_FOLDER, Repetition, write_repetition
from llama_c4.tuning.ledger import Ledger, write_ledger
from llama_c4.tuning.planner import ROLES
from llama_c4.tuning.request import parse_key
from llama_c4.tuning.results import TuningResults, collect_results
from llama_c4.tuning.storage import ComposedStudy, read_study, serialize_study
from llama_c4.tuning.templates import locate_runs

logger = get_logger(__name__)

_PROBLEM_NOTE = f"Without arguments, {REPEAT_SCRIPT} still trains the stored configs"


def export_study(folder: Path, to: Path) -> int:
    """Export a study, which may be unfinished, to the new folder `to`.

    Raises:
        UserError: A file of the study is corrupt, or `to` already exists or cannot be written.
    """
    if is_exported_study(folder):
        raise CheckpointError(f"{folder}: is an export already. Copy the folder.")
    results = collect_results(read_study(folder))
    study = results.study
    runs = {run_dir: read_run(run_dir) for run_dir in _list_run_folders(results)}
    check_exported_runs(list(runs.values()))
    config_files = ConfigFiles(study)
    problems = [f"{problem}. {_PROBLEM_NOTE}" for problem in sorted(config_files.problems)]

    with create_dataset_export(to, source=folder) as copy:
        for run_dir in runs:
            copy_run_records(run_dir, copy / clean(run_dir.relative_to(folder).as_posix()))
        stored = _clean_study(study, config_files)
        write_json(copy / SEARCH_FILE, stored)
        (copy / DEFINITION_FILE).write_text(write_tree(stored["definition"]), encoding="utf-8")
        write_ledger(read_study(copy), _clean_ledger(results.ledger, copy))
        if question := read_question(folder):
            write_json(copy / QUESTION_FILE, clean(question))

        (copy / REPEAT_FOLDER).mkdir()
        config_files.write(copy / REPEAT_FOLDER)
        repetition = write_repetition(study, _group_by_arm(results, runs), copy)
        _write_readme(copy, results, len(runs), repetition, problems)

    if not results.is_finished:
        logger.warning("the study is unfinished, and its export has only the results so far")
    for warning in _list_warnings(problems, repetition):
        logger.warning(escape_control_characters(warning))
    logger.info("`llama-c4 report` and `plot` read it like the study. To repeat the study:")
    logger.info(f"  {_format_command(repetition, to / REPEAT_SCRIPT)}")
    return 0


def _list_run_folders(results: TuningResults) -> list[Path]:
    """List the runs that a report or a figure reads, including those that the user has added."""
    ledger = results.ledger
    run_dirs = set(filter(None, map(ledger.find_folder, ledger.names.values())))
    for stage in results.tuning.stages:
        for role in ROLES:
            parent = ledger.folder / locate_runs(stage, role)
            run_dirs.update(find_run_folders(parent) if parent.is_dir() else ())
    return sorted(run_dirs)


def _group_by_arm(results: TuningResults, runs: Mapping[Path, RunSummary]) -> dict[str, list[RunSummary]]:
    """Select each arm's runs that count."""
    runs_by_arm: dict[str, list[RunSummary]] = {arm: [] for arm in results.arms}
    for key in results.plan.runs:
        run_dir = results.ledger.find_folder(results.ledger.names[key])
        if run_dir is not None and run_dir in runs:  # a running study may have started it since
            runs_by_arm[key.arm].append(runs[run_dir])
    return runs_by_arm


def _clean_ledger(ledger: Ledger, copy: Path) -> Ledger:
    names = {key._replace(arm=clean(key.arm)): name for key, name in ledger.names.items()}
    outcomes = {}
    for name, outcome in ledger.outcomes.items():
        reason = f"failed: {OMITTED_MESSAGE}" if outcome.state == "failed" else clean(outcome.reason)
        outcomes[name] = replace(outcome, reason=reason)
    return replace(ledger, folder=copy, names=names, outcomes=outcomes, removed=[])


def _clean_study(study: ComposedStudy, config_files: ConfigFiles) -> dict[str, Any]:
    """Build the content of the export's search.json, whose paths are relative to the repetition's folder."""
    stored = serialize_study(study)
    definition = stored["definition"]
    definition |= {"name": _choose_name(study), "resources": {}, "select_resources": {}}
    definition["overrides"] = [*config_files.list_arguments(), *config_files.clean_overrides(definition["overrides"])]
    definition["arms"] = {arm: config_files.clean_arm(texts) for arm, texts in definition["arms"].items()}
    for stage in definition["stages"].values():
        stage |= {"overrides": config_files.clean_overrides(stage["overrides"]), "resources": {}}
    _set_caches(definition, study)
    for arm, overrides in definition["arms"].items():  # a stored arm may ignore an EMA that would now score it
        start = study.templates[study.tuning.ladder[0], arm].start
        if start.training.ema_half_life is not None and start.evaluation.weights == "trained":
            overrides.append("evaluation.weights=trained")

    hydra_settings = _format_default_hydra_settings(next(iter(study.templates.values())).start)
    for stage in stored["stages"].values():
        for template in stage["templates"].values():
            config = clean(parse_tree(template["config"], source=study.folder / SEARCH_FILE))
            if config["logging"]["wandb"]["mode"] == "online":  # the reader may have no account
                config["logging"]["wandb"]["mode"] = "auto"
            overrides = [*config_files.list_arguments(), *config_files.clean_overrides(template["overrides"])]
            template |= {"config": write_tree(config), "overrides": overrides, "hydra_settings": hydra_settings}
    cleaned: dict[str, Any] = clean(stored)
    return cleaned


def _choose_name(study: ComposedStudy) -> str:
    """Keep a study's name, unless `tune` has built it from the name of an arm that has or had a path."""
    name = study.tuning.definition.name
    arm_names = " ".join(map(clean, study.tuning.definition.arms))
    public_words = {"tune", "deeper", *re.findall(r"\w+", arm_names)}
    is_public = not name.startswith("tune-") or public_words.issuperset(name.split("-"))
    return name if is_public else "study"


def _set_caches(definition: dict[str, Any], study: ComposedStudy) -> None:
    """Make a definition name the caches of the cleaned configs. The author's may follow from any interpolation."""

    def format_cache(stage: str, arm: str) -> str:
        cache_dir = clean(study.templates[stage, arm].start.data.cache_dir, CACHE_KEY)
        return format_override(CACHE_KEY, cache_dir)

    def set_cache(overrides: list[str], cache: str, inherited: str | None) -> None:
        overrides[:] = [text for text in overrides if parse_key(text) != CACHE_KEY]
        if cache != inherited:
            overrides.append(cache)

    baseline = study.tuning.baseline
    shared_cache = format_cache(study.tuning.ladder[0], baseline)
    set_cache(definition["overrides"], shared_cache, None)
    for stage, arm in study.templates:
        stage_cache = format_cache(stage, baseline)
        set_cache(definition["stages"][stage]["overrides"], stage_cache, shared_cache)
        set_cache(definition["arms"][arm], format_cache(stage, arm), stage_cache)


def _format_default_hydra_settings(config: RunConfig) -> str:
    """Format the Hydra settings of jobs that train in the command's process, without this machine's folders."""
    job = describe_job(config, [f"{LAUNCHER_GROUP}=debug"], job_num=0)
    settings = parse_tree(job.settings, source=Path(SEARCH_FILE))
    settings["hydra"]["runtime"] |= {"cwd": ".", "config_sources": []}
    return write_tree(settings)


def _list_warnings(problems: Sequence[str], repetition: Repetition) -> list[str]:
    stops = [f"{limit}. {REPEAT_SCRIPT} therefore stops before it trains" for limit in repetition.limits]
    return [*problems, *stops]


def _format_command(repetition: Repetition, script: Path) -> str:
    variables = [f"{variable}=PATH" for variable in repetition.inputs.values()]
    return " ".join([*variables, "sh", quote_path(script)])


def _write_readme(
    copy: Path, results: TuningResults, num_runs: int, repetition: Repetition, problems: Sequence[str]
) -> None:
    state = "A study" if results.is_finished else "An unfinished study"
    introduction = (
        f"{state} of llama_c4 with {format_count(num_runs, 'run')}, without weights. `campaign.yaml` defines it. Only "
        "the runs in `confirm/` are evidence; those in `runs/` have chosen their settings.",
        "`llama-c4 report .` prints the results, and with `--out report.html` writes a page. `llama-c4 plot . --out "
        "figure.pdf` draws the differences, with `--x optim.lr` the searches, and with `--x tokens` the curves.",
        "`sha256sum -c SHA256SUMS` checks every file. No licence is stated here; add yours.",
    )
    warning = mark_code(
        f"The script works below the current folder. It executes the Python files in `{REPEAT_FOLDER}/` and the "
        "classes that the configs name, so read those first. Losses repeat exactly with the same hardware and "
        "versions: "
    )
    arguments = mark_code(
        "It trains the stored configs in this process. With arguments for `llama-c4 tune`, such as "
        f"`hydra/launcher=slurm`, it composes `{REPEAT_FOLDER}/conf/` again, and stops if that gives another recipe. "
        'Paths in arguments must be absolute, as in `--config-dir "$PWD/conf"` for your own launcher.'
    )
    blocks: list[Block] = [
        Paragraph((warning, ", ".join(sorted(repetition.versions)) or "not recorded", ".")),
        Code(_format_command(repetition, Path(REPEAT_SCRIPT)), "bash"),
        Paragraph("Set each variable to the path of your copy:") if repetition.inputs else None,
        list_input_variables(repetition.inputs),
        Paragraph(arguments),
        Bullets([f"Warning: {text}." for text in _list_warnings(problems, repetition)]),
    ]
    paragraphs = [Paragraph(mark_code(text)) for text in introduction]
    if caches := list_evaluated_caches(copy.glob("*/*/*/")):
        options = " or ".join(dict.fromkeys(f"`--cache {cache.name}`" for cache in caches))
        paragraphs.insert(2, Paragraph(mark_code(f"With {options}, both commands show the losses on that text.")))
    write_readme(copy, "Tuned comparison", *paragraphs, Section("Repeating the study", blocks))
