"""Read runs of github.com/shawnghu/nanogpt-fullbatch.

The format is the one written by its `train_fb.py` at commit b8f6854 and exported with commit 8189a36. Steps count from
0. In the row of step t in metrics.jsonl:

    train_loss              is measured at the weights after t updates
    val_loss, train_eval    are measured after t + 1 updates; step -1 has the initial values
    tokens                  is the size of this step, not a running total
    lr_mul                  multiplies the configured learning rates
    elapsed                 restarts at every `start` or `resume` event

Rows with an `event` are not measurements, although some have a `step`.

Training dynamics are measured during training (`instr/fb_hooks.py`) and at checkpoints (`posthoc_curvature.py`). In
both cases, step t is measured at the weights after t updates, in the direction of update t + 1.

Gradients and Hessians are those of the mean loss per token, as ours are. Only the optimizer gets the gradient times the
config's `loss_scale`, so a statistic that uses optimizer state must compensate. `anvil_precond/*` does, but
`sharp/adam_precond_lambda_max` does not.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any
from zipfile import BadZipFile

lazy import numpy as np

from llama_c4.config.errors import CheckpointError
from llama_c4.results.published.readers.foreign_run import (
    UNKNOWN_STATE,
    ForeignRun,
    Row,
    RunFiles,
    keep_latest,
    make_dynamics_record,
    make_record,
    rename_settings,
)
from llama_c4.storage.checkpoint.paths import ARRAYS_FOLDER, PUBLISHED_ANALYSES, SCALARS_FILE
from llama_c4.storage.metrics.records import perplexity

_SETTING_KEYS = {"seed": "runtime.seed", "vocab_size": "model.vocab_size", "batch_tokens": "training.batch_tokens"}
_METADATA_PATTERNS = (
    *("out_dir", "*_glob", "*_every", "val_at_start", "canon_mask", "save_final", "compile", "train_eval_tokens"),
    *("ckpt_*", "resume", "stop_after_steps", "partial_*", "halt_*", "dyn", "dyn_*"),
)
_ARCHITECTURE = {
    "tied_embed": True,
    "ngram": False,
    "bos_id": 50256,
    "attn_cap": 2560,
    "ws_short": 5,
    "ws_long": 11,
    "yarn_short_chain": "1,3,5",
    "yarn_long_chain": "3,7,11",
}
"""The values that `model=speedrun` assumes. Other values change the forward pass, even if the weights load."""
_EVALUATION_KINDS = {"val_loss": "validation", "train_eval": "training_sample"}
_ATTEMPT_EVENTS = ("start", "resume")
_DEFAULT_LOSS_SCALE = 49152.0
"""The default of nanogpt-fullbatch, which its published run kept. It applies if config.json was not downloaded."""
METRIC_NAMES = {
    "norm/weights": "norm/weight",
    "gns/B_simple_tokens": "gns/b_simple_of_set",
    "gns/frac_mb_neg_align_prevG": "gns/anti_aligned",
    "line/g_dot_u": "line/slope",
    "line/uHu_fit": "line/curvature",
    "line/dL_actual": "line/change",
    "curv/uHv": "curv/update_quadratic",
    "curv/uHv_over_vv": "curv/update",
    "curv/gHv_over_vv": "curv/grad",
    "curv/uHu_over_neg2gu": "curv/stability_ratio",
    "sharp/lambda_max": "extremes/top_1",
    "sharp/lambda_min": "extremes/bottom_1",
}
"""Name in nanogpt-fullbatch → name of the same quantity in llama_c4."""
_SINGULAR_VALUES = re.compile(r"spec/sv/([wgu])/(\w+)/(\w+)")
_TENSOR_NAMES = {"w": "weight", "g": "grad", "u": "update"}
# Their eff_rank uses the entropy of σ²/Σσ² and our effective_rank uses that of σ/Σσ, so the names must differ.
_SUMMARY_NAMES = {"top": "largest", "eff_rank": "energy_rank"}


def matches(files: RunFiles) -> bool:
    """Recognize the format by its configuration or, in a partial download, by its metrics."""
    signatures = ({"anvil_lr", "micro_tokens", "minibatch_source"}, {"train_loss", "t_grad", "lr_mul"})
    return any(keys <= row.values.keys() for row in (files.config, *files.metrics) for keys in signatures)


def check_architecture(files: RunFiles) -> None:
    """Raise CheckpointError if the run's weights would give different outputs in `model=speedrun`."""
    for key, expected in _ARCHITECTURE.items():
        if (value := files.config.values.get(key, expected)) != expected:
            raise CheckpointError(
                f"{files.config.source}: {key}={value}: weights can be loaded only with {key}={expected}, as in "
                "model=speedrun. `llama-c4 report` still shows the run's metrics."
            )


def read(files: RunFiles) -> ForeignRun:
    """Translate a run. The reported learning rate is the weight matrices' rate, `anvil_lr` · `lr_mul`."""
    config = files.config
    rows = files.metrics
    empty = Row({}, "", files.errors)
    attempt_rows = [row for row in rows if row.values.get("event") in _ATTEMPT_EVENTS]
    start_row = attempt_rows[-1] if attempt_rows else empty
    last_row = rows[-1] if rows else empty

    token_counts = (row.get_integer("tokens") for row in rows)
    batch_tokens = next(filter(None, token_counts), None)
    steps = config.get_integer("steps") or start_row.get_integer("steps")
    base_lr = config.get_number("anvil_lr")
    peak_ratio = config.get_number("lr_mul")
    peak_lr = None
    if base_lr is not None and peak_ratio is not None:
        peak_lr = float(f"{base_lr * peak_ratio:.12g}")  # removes the product's rounding error

    last_event = last_row.values.get("event")
    if last_event == "end":
        state = "halted" if last_row.values.get("halted") else "finished"
    elif last_event == "stopping":
        state = "interrupted"
    else:
        state = UNKNOWN_STATE

    records = keep_latest(_read_records(rows, batch_tokens, base_lr))
    if state == "finished":
        # Every evaluation covers the whole validation set, so the last one is also the final validation.
        final = {"kind": "final_validation", "num_targets": config.get_integer("val_tokens")}
        validations = [record for record in records if record["kind"] == "validation"]
        records += [record | final for record in validations if record["update"] == steps]
    training = [record for record in records if record["kind"] == "train"]
    if training and (peak_gib := last_row.get_number("peak_mem_gb")) is not None:
        training[-1]["peak_memory_bytes"] = peak_gib * 2**30

    environment = {}
    for key in ("torch", "world", "dataset_tokens", "dataset_checksum"):
        if start_row.values.get(key) is not None:
            environment[key] = str(start_row.values[key])
    return ForeignRun(
        settings=_read_settings(files, batch_tokens),
        records=records,
        state=state,
        message="written by nanogpt-fullbatch",
        lr=peak_lr,
        total_targets=steps * batch_tokens if steps and batch_tokens else None,
        dynamics=_read_dynamics(files, batch_tokens),
        environment=environment,
    )


def _read_settings(files: RunFiles, batch_tokens: int | None) -> dict[str, Any]:
    config = dict(files.config.values)
    if not config:
        return {}
    if config.get("mode") == "full":  # nanogpt-fullbatch ignores both settings in this mode
        config |= {"batch_tokens": batch_tokens, "minibatch_source": "fixed"}
    unused = ("dataset_tokens",) if config.get("minibatch_source") == "stream" else ()
    settings = rename_settings(config, _SETTING_KEYS, metadata_patterns=(*_METADATA_PATTERNS, *unused))
    # Identify the corpus by the name of the validation files' folder, since the full path differs between machines.
    validation_folder, _, _ = str(config.get("val_glob", "")).rpartition("/")
    _, _, corpus = validation_folder.rpartition("/")
    return settings | {"data.name": corpus or "unknown"}


def _read_records(rows: list[Row], batch_tokens: int | None, base_lr: float | None) -> Iterator[dict[str, Any]]:
    """Yield the training and evaluation records. Step t becomes update t + 1, and times add up over attempts."""
    elapsed = earlier_attempts_seconds = training_seconds = 0.0
    timed_steps = 0
    resumed_step = None
    for row in rows:
        event = row.values.get("event")
        step = row.get_integer("step")
        if event in _ATTEMPT_EVENTS:
            earlier_attempts_seconds = elapsed
        if event == "partial_resume":
            resumed_step = step
        if event is not None or step is None:
            continue

        fields = row.numbers({"train_loss": "loss", "norm/grad": "grad_norm"})
        if base_lr is not None and (ratio := row.get_number("lr_mul")) is not None:
            fields["lr"] = base_lr * ratio
        if (attempt_seconds := row.get_number("elapsed")) is not None:
            elapsed = earlier_attempts_seconds + attempt_seconds
            fields["elapsed_seconds"] = elapsed

        seconds = (row.get_number("t_grad") or 0) + (row.get_number("t_opt") or 0)
        if seconds:
            # A step that resumed midway was timed only in part, which would overstate its throughput.
            if batch_tokens and step != resumed_step:
                fields["targets_per_second"] = batch_tokens / seconds
            # With log_every > 1, a logged step's duration is also used for the unlogged steps before it.
            training_seconds += seconds * (step + 1 - timed_steps)
            fields["training_seconds"] = training_seconds
            timed_steps = step + 1

        if "loss" in fields:
            yield make_record("train", step + 1, batch_tokens) | fields
        for kind, loss in row.numbers(_EVALUATION_KINDS).items():
            yield make_record(kind, step + 1, batch_tokens) | {"loss": loss, "perplexity": perplexity(loss)}


def _read_dynamics(files: RunFiles, batch_tokens: int | None) -> list[dict[str, Any]]:
    """Read the measurements made during training, then those made at checkpoints."""
    # metrics.jsonl repeats the scalars, which helps when dynamics/ was not downloaded.
    logged = files.read_jsonl(SCALARS_FILE) or files.metrics
    analyses = sorted((files.folder / PUBLISHED_ANALYSES).glob("step_*.json"))
    posthoc = [files.read_json(path.relative_to(files.folder)) for path in analyses]
    loss_scale = files.config.get_number("loss_scale") or _DEFAULT_LOSS_SCALE
    records = []
    for rows in (logged, posthoc):
        for row in rows:
            step = row.get_integer("step")
            statistics = row.statistics()
            if step is None or not statistics:
                continue
            if step == 0:  # the authors mark the eigenvalues at initialization as not meaningful
                statistics = {key: value for key, value in statistics.items() if not key.startswith("sharp/")}
            record = make_dynamics_record(step, batch_tokens) | translate_statistics(statistics, loss_scale)
            if rows is logged and "line/a_star" in statistics:
                record |= _read_line_probe(files, step)
            records.append(record)
    return records


def translate_statistics(statistics: Mapping[str, float], loss_scale: float) -> dict[str, float]:
    """Convert statistics to our names, signs and units. A statistic without a counterpart is kept unchanged."""
    translated = {}
    for key, value in statistics.items():
        if match := _SINGULAR_VALUES.fullmatch(key):
            tensor, parameter_group, summary = match.groups()
            summary = _SUMMARY_NAMES.get(summary, summary)
            translated[f"spec/sv/{_TENSOR_NAMES[tensor]}/{summary}/{parameter_group}"] = value
        elif key == "cos/grad_update":
            translated["cos/update_descent"] = -value
        else:
            translated[METRIC_NAMES.get(key, key)] = value

    sharpness = statistics.get("sharp/adam_precond_lambda_max")
    threshold = statistics.get("sharp/adam_eos_threshold_min_beta1")
    if sharpness is not None and threshold:
        # The preconditioner divides by the root of Adam's second moment, which is too large by `loss_scale`.
        translated["adam_precond/over_threshold"] = loss_scale * sharpness / threshold
    return translated


def _read_line_probe(files: RunFiles, step: int) -> dict[str, list[float]]:
    """Read the loss along the update u, converting the stored L(θ + a·u) to L(θ + a·u) - L(θ) for a ≠ 0."""
    path = files.folder / ARRAYS_FOLDER / f"step_{step:06d}.npz"
    if not path.is_file():
        return {}

    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as arrays:
            points, losses = arrays["line_alphas"], arrays["line_losses"]
        changes = losses - losses[points == 0].item()
    except (OSError, ValueError, LookupError, EOFError, BadZipFile) as error:
        files.errors.append(f"{path}: cannot read the line probe ({error})")
        return {}
    is_valid = (points != 0) & np.isfinite(changes)
    return {"line/points": points[is_valid].tolist(), "line/changes": changes[is_valid].tolist()}
