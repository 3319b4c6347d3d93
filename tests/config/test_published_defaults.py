"""Size-independent defaults of the published recipes: data, loaders, schedules, evaluation and runtime."""

import pytest

from llama_c4.run.compose import compose_config

C4 = ("allenai/c4", "en", "1588ec454efa1a09f29cd18ddd04fe05fc8653a2")
TOKENIZER = ("TinyLlama/TinyLlama-1.1B-intermediate-step-1431k-3T", "59f6f375b26bde864a6ca194a9a3044570490064", "</s>")


def test_c4_and_its_tokenizer_are_pinned_to_the_published_commits() -> None:
    hub = compose_config(["data=c4"]).data
    local = compose_config(["data=c4_files", "data.files=/c4/en"]).data
    assert (hub.dataset, hub.dataset_config, hub.revision) == C4
    for data in (hub, local):
        assert (data.tokenizer, data.tokenizer_revision, data.eos_token) == TOKENIZER
        assert (data.shuffle_documents, data.shuffle_seed, data.shard_tokens) == (100_000, 42, 33_554_432)
    assert compose_config([]).data == hub


@pytest.mark.parametrize(
    ("overrides", "settings"),
    [([], ("v2", 2, None)), (["loader=v2"], ("v2", 2, None)), (["loader=v1"], ("v1", None, 64))],
)
def test_a_loader_reads_groups_of_two_shards_or_ranges_of_64_mib(
    overrides: list[str], settings: tuple[object, ...]
) -> None:
    data = compose_config(overrides).data
    assert (data.loader, data.shuffle_group_size, data.buffer_size_mib) == settings


# choice: warm-up steps, warm-up fraction, decay fraction, final learning rate relative to the peak.
SCHEDULES = {
    "cosine": (312, None, None, 0.1),
    "cosine_5pct": (None, 0.05, None, 0.1),
    "wsd": (312, None, 0.1, None),
    "linear": (312, None, 0.8, 0.3),
    "constant": (312, None, None, None),
}


@pytest.mark.parametrize("choice", SCHEDULES)
def test_a_schedule_has_the_published_warm_up_decay_and_end(choice: str) -> None:
    s = compose_config([f"lr_schedule={choice}"]).lr_schedule
    rest = (getattr(s, "decay_fraction", None), getattr(s, "min_lr_ratio", None))
    assert (s.warmup_steps, s.warmup_fraction, *rest) == SCHEDULES[choice]


def test_evaluation_takes_1024_blocks_of_seed_12345_at_epochs_and_all_at_the_end() -> None:
    evaluation = compose_config([]).evaluation
    assert (evaluation.subset_blocks, evaluation.subset_seed) == (1024, 12345)
    assert (evaluation.batch_size, evaluation.full_at_end) == (128, True)


@pytest.mark.slow
def test_the_gpu_recipe_has_eight_threads_bfloat16_and_compiles() -> None:
    runtime = compose_config(["runtime=gpu"]).runtime
    assert (runtime.threads, runtime.precision, runtime.compile, runtime.device) == (8, "bfloat16", True, "cuda")


def test_a_deterministic_run_compiles_nothing_and_takes_the_reference_paths() -> None:
    runtime = compose_config(["runtime=deterministic"]).runtime
    assert (runtime.deterministic, runtime.compile) == (True, False)
    assert (runtime.attention, runtime.optimizer_kernel) == ("reference", "plain")


def test_accum_adamw_defaults_equal_adamw_except_for_the_window() -> None:
    plain, accumulating = (compose_config([f"optim={name}"]).optim for name in ("adamw", "accum_adamw"))
    assert accumulating.window == 4
    assert {**vars(plain), "name": "accum_adamw", "window": 4} == vars(accumulating)
