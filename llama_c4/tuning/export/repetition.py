"""Write the script that repeats an exported study, and the files of its working directory.

The script copies the study's definition and stored configs, without any result, and continues that empty study. It
therefore keeps the recipes and the search rule, even if config files or defaults have changed since.
"""

import hashlib
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from llama_c4.config.conf_files import CONFIG_DIR, CONFIG_PATH
from llama_c4.config.fields import list_tagged
from llama_c4.config.private_data import remove_private_data
from llama_c4.config.validation.exclusive_keys import TOKENIZER_KEY
from llama_c4.config.yaml_io import write_tree
from llama_c4.data.cache import LATEST_LAYOUT
from llama_c4.launch.campaign.paths import DEFINITION_FILE
from llama_c4.results.runs.run_summary import RunSummary
from llama_c4.run.cache_layout import LAYOUT_COMMENT, format_layout_comment, format_tokens_comment
from llama_c4.run.published.cleaning import clean
from llama_c4.run.published.repeat import add_input, is_local, list_versions, read_snapshots, set_split_sizes
from llama_c4.runtime.user_code.main_module import MAIN
from llama_c4.runtime.user_code.private_files import is_private
from llama_c4.runtime.user_code.snapshot import list_targets, take_snapshots
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, REPEAT_SCRIPT, SEARCH_FILE, TOKENIZER_FILE
from llama_c4.storage.package_edits import read_package_edits
from llama_c4.tuning.planner import LONG_FACTOR
from llama_c4.tuning.rounds import Queue, write_queue
from llama_c4.tuning.storage import ComposedStudy
from llama_c4.tuning.templates import LONG_CHANGE, OUTPUT_KEY

REPEAT_FOLDER = "repeat"
CACHE_KEY = "data.cache_dir"
_CORPUS_KEYS = ("data.files", "data.validation_files")
"""Only `prepare` reads these. They may be glob patterns, so it gets them as overrides and not as links."""
_SCRIPT = """\
#!/bin/sh
# Repeats the study in {work}/study, below the current folder. Run it again to resume.
# Arguments, such as a launcher or machine settings, go to `llama-c4 tune`.
set -e
export_dir=$(cd "$(dirname "$0")" && pwd)
{checks}
mkdir -p {work}
cd {work}
if [ ! -d study/stages ]; then
    cp -RL "$export_dir/{repeat}/." .
    chmod -R u+w .
    cat "$export_dir/{definition}" > study/{definition}
    cat "$export_dir/{search}" > study/{search}
    mkdir study/stages
fi
{preparation}
{stop}echo "Repeating the study in $PWD. Run the commands that it prints in that folder." >&2
if [ $# -eq 0 ]; then
    exec llama-c4 resume study
fi
exec llama-c4 tune --folder study {config_dir}"$@"
"""
_STOP = """\
printf '%s\\n' {limits} >&2
echo "This script therefore trains nothing. If your code is right for this study, change to $PWD" >&2
echo 'and run `llama-c4 resume study`, or `llama-c4 tune --folder study {config_dir}ARGUMENTS`.' >&2
exit 2
"""


@dataclass
class Repetition:
    """What the script needs.

    Attributes:
        inputs: (Key, original path) → the shell variable for the reader's copy.
        versions: The recorded versions of the libraries.
        limits: The reasons why the exported code may not give the exported losses. The script then only prepares.
    """

    inputs: dict[tuple[str, str], str] = field(default_factory=dict)
    versions: set[str] = field(default_factory=set)
    limits: list[str] = field(default_factory=list)


def write_repetition(study: ComposedStudy, runs: Mapping[str, Sequence[RunSummary]], copy: Path) -> Repetition:
    """Write the script and its folder into an export, which has its configs. `runs` has each arm's runs."""
    folder = copy / REPEAT_FOLDER
    (folder / "study").mkdir(parents=True, exist_ok=True)
    write_queue(folder / "study", Queue(launcher="debug", folder=Path()))
    repetition = Repetition()
    _write_modules(study, runs, folder, repetition)
    prepare_commands = _write_data_configs(study, runs, folder, repetition)

    checks = []
    links = []
    for (key, path), variable in repetition.inputs.items():
        checks.append(f': "${{{variable}:?set it to the path of your copy; see README.md}}"')
        checks.append(f'case ${variable} in /*) ;; *) {variable}="$PWD/${variable}" ;; esac')
        if key not in _CORPUS_KEYS:
            link = Path(remove_private_data(path))
            links.append(f"mkdir -p {shlex.quote(str(link.parent))}")
            links.append(f'ln -sfn "${variable}" {shlex.quote(str(link))}')
    config_dir = f"{CONFIG_DIR} conf " if (folder / "conf").is_dir() else ""  # the reader's would replace it
    stop = _STOP.format(limits=shlex.join(repetition.limits), config_dir=config_dir) if repetition.limits else ""

    digest = hashlib.sha256((copy / SEARCH_FILE).read_bytes()).hexdigest()[:8]  # no two studies share the folder
    script = _SCRIPT.format(
        work=f"outputs/repeated-{digest}",
        checks="\n".join(checks),
        preparation="\n".join([*links, *prepare_commands]),
        config_dir=config_dir,
        stop=stop,
        repeat=REPEAT_FOLDER,
        definition=DEFINITION_FILE,
        search=SEARCH_FILE,
    )
    (copy / REPEAT_SCRIPT).write_text(script, encoding="utf-8")
    return repetition


def _write_modules(
    study: ComposedStudy, runs: Mapping[str, Sequence[RunSummary]], folder: Path, repetition: Repetition
) -> None:
    """Write the latest recorded version of each module. One process trains all arms, so it can import only one."""
    arms_and_runs = [(arm, run) for arm, own_runs in runs.items() for run in own_runs]
    arms_and_runs.sort(key=lambda pair: str(pair[1].lineage[-1].get("time")) if pair[1].lineage else "", reverse=True)
    sources: dict[str, bytes] = {}
    digests: dict[str, str] = {}
    limits = []
    for arm, run in arms_and_runs:
        recorded = read_snapshots(run.path)
        repetition.versions |= list_versions(run, recorded)
        if read_package_edits(run.path):
            limits.append("repeating the study needs its author's edit of llama_c4, which the export omits")
        for snapshot in recorded:
            sources = {**snapshot.sources, **sources}
            for name, digest in snapshot.files.items():
                if digests.setdefault(name, digest) != digest and snapshot.affects_training:
                    limits.append(f"{clean(arm)} may not repeat, because it has trained an earlier {name}")

    for (_, arm), template in study.templates.items():
        if not runs[arm]:  # it has recorded no code yet
            snapshots = take_snapshots(template.start)
            for key, target, _ in list_targets(template.start):
                if key in snapshots:
                    sources = {**snapshots[key].sources, **sources}
                else:
                    limits.append(f"{clean(arm)} has not started, and needs {target}, which the export could not find")

    for name, source in sources.items():
        if is_private(name, study.folder):
            limits.append(f"repeating the study needs your own {name}, which its author's Git ignores")
            continue
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(source)
        if name.startswith("llama_c4/"):  # the working directory cannot add a module to a package
            limits.append(f"repeating the study needs a clone with {REPEAT_FOLDER}/{name} as its {name}")
        elif name == f"{MAIN}.py":
            limits.append(f"the study was started from Python, and its classes are in {REPEAT_FOLDER}/{name}")
    repetition.limits += dict.fromkeys(limits)


def _write_data_configs(
    study: ComposedStudy, runs: Mapping[str, Sequence[RunSummary]], folder: Path, repetition: Repetition
) -> list[str]:
    """Write the configs from which `prepare` builds the token caches, find the inputs, and return those commands."""
    run_by_cache: dict[str, RunSummary] = {}
    longest_runs = []
    for (stage, arm), template in study.templates.items():
        for run in runs[arm]:
            if run.path.parent.name == stage and run.environment:  # only that records the cache's layout
                run_by_cache.setdefault(template.start.data.cache_dir, run)
        changes = [LONG_CHANGE] if LONG_CHANGE in template.changes else []
        tokens = study.tuning.stages[stage].get_tokens(arm) * (LONG_FACTOR if changes else 1)
        longest_runs.append((tokens, template.build_config(changes, study.folder)))

    commands: dict[str, str] = {}
    for tokens, config in sorted(longest_runs, key=lambda pair: -pair[0]):
        tree = asdict(config)
        example = run_by_cache.get(config.data.cache_dir)
        overrides = _collect_inputs(tree, example, folder, repetition)
        comments = f"{LAYOUT_COMMENT}{LATEST_LAYOUT}\n"  # without it, a config below an export gets the first layout
        if example is not None:
            set_split_sizes(tree["data"], example)
            comments = format_layout_comment(example.path / CONFIG_FILE)
        needed_tokens = repr((tree["data"], config.model.context_length, tokens))
        if needed_tokens in commands:
            continue
        if example is not None:
            comments += format_tokens_comment(example.environment, config, tokens)
        name = f"prepare-{len(commands) + 1}.yaml"
        (folder / name).write_text(comments + write_tree(clean(tree)), encoding="utf-8")
        commands[needed_tokens] = " ".join(["llama-c4 prepare", CONFIG_PATH, name, *overrides])
    return list(commands.values())


def _collect_inputs(tree: dict[str, Any], run: RunSummary | None, folder: Path, repetition: Repetition) -> list[str]:
    """Give each local input of a config a variable, or copy it if it is a tokenizer. List `prepare`'s overrides."""
    inputs = [(key, text) for key, text in _iter_texts(tree, "") if _is_input(key, text)]
    overrides = []
    for key, path in inputs:
        target = Path(remove_private_data(path))
        tokenizer = run.path / TOKENIZER_FILE if run and key == TOKENIZER_KEY else None
        is_shared = any(other_path == path and other_key != key for other_key, other_path in inputs)
        if tokenizer and tokenizer.is_file() and not is_shared and ".." not in target.parts:
            file = folder / (target if target.suffix == ".json" else target / TOKENIZER_FILE)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(tokenizer.read_bytes())
            continue
        variable = add_input(repetition.inputs, key, path)
        if key in _CORPUS_KEYS:
            overrides.append(f"'{key}=${{oc.env:{variable}}}'")  # Hydra's parser then never sees the path
    return overrides


def _iter_texts(value: Any, key: str) -> Iterator[tuple[str, str]]:
    """Yield each string in nested settings, after its dotted key."""
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _iter_texts(item, f"{key}.{name}".lstrip("."))
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _iter_texts(item, key)


def _is_input(key: str, text: str) -> bool:
    """Check whether a setting names a local file or folder. A class's argument with a relative path must exist."""
    if key in (*list_tagged("path"), "training.init_from"):
        return key not in (CACHE_KEY, OUTPUT_KEY) and is_local(key, text)
    if ".init_args." not in key:
        return False
    is_replaced = re.match(r"\./inputs/", remove_private_data(text)) is not None
    is_relative = bool(text.strip("./")) and not Path(text).is_absolute()
    return is_replaced or (is_relative and Path(text).exists())
