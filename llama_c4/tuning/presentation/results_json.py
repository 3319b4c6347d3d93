"""Convert a study's results to the JSON of comparison.json and `llama-c4 report --json`."""

from dataclasses import asdict
from typing import Any

from llama_c4.tuning.ladder_settings import describe_ladder_settings, list_ladder_settings
from llama_c4.tuning.presentation.tables import list_caveats, name_arms
from llama_c4.tuning.results import TuningResults
from llama_c4.tuning.timing import describe_hardware


def results_to_json(results: TuningResults) -> dict[str, Any]:
    """Convert the results to JSON values. Unknown values are null."""
    study = results.study
    rows = []
    for row in results.rows:
        stage = study.tuning.stages[row.stage]
        is_bracketed = None
        tuning_error = None
        if row.search and row.search.best:
            is_bracketed = row.is_bracketed
            tuning_error = row.search.tuning_error
        rows.append(
            {
                "stage": row.stage,
                "parameters": row.parameters,
                "tokens": stage.get_tokens(row.arm),
                "arm": row.arm,
                "settings": row.settings,
                "loss": row.loss,
                "seeds": [key.seed for key in row.runs],
                "difference": row.contrast and row.contrast.difference.mean,
                "interval": row.contrast and row.contrast.interval,
                "confidence": stage.confidence,
                "p": row.contrast and row.contrast.p,
                "verdict": row.verdict,
                "tuned": results.list_tuned_keys(row.stage, row.arm),
                "bracketed": is_bracketed,
                "speedup": row.speedup and asdict(row.speedup),
                "training_seconds": row.training_seconds,
                "hardware": describe_hardware(row.timings) or None,
                "time_speedup": row.time_speedup and asdict(row.time_speedup),
                "optimum": row.search and row.search.optimum,
                "tuning_error": tuning_error,
                "tuning_runs": row.search and len(row.search.losses),
                "bytes_sent": row.bytes_sent,
                "optimizer_state_bytes": row.optimizer_state_bytes,
                "extra_passes_per_update": row.extra_passes_per_update,
                "remarks": row.list_remarks(),
            }
        )
    arms = []
    for arm in results.arms:
        cost = results.compute_tuning_cost(arm)
        varied = study.list_differences(arm, results.reference, is_complete=True)
        arms.append({"name": arm, "tuning_cost": cost, "varied": varied, "notes": study.list_notes(arm)})
    comparison: dict[str, Any] = {
        "campaign": study.tuning.definition.name,
        "finished": results.is_finished,
        "arms": arms,
        "corrections": [correction.to_dict() for correction in study.corrections],
        "varied_with_size": describe_ladder_settings(list_ladder_settings(study)),
        "results": rows,
        "caveats": [asdict(caveat) for caveat in list_caveats(results, name_arms(results, labels=()))],
    }
    if results.view:
        comparison["view"] = {"reference": results.reference, "adjusted_for": list(study.tuning.definition.arms)}
    if cache := results.cache:
        comparison["cache"] = {"name": cache.name, "digest": cache.digest, "num_targets": cache.num_targets}
    return comparison
