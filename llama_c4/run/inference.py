"""A trained model, opened from any of its files: the model itself, its tokenizer, its configuration, its records."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, final

from llama_c4.checkpoint.huggingface import read_weights_file
from llama_c4.checkpoint.paths import WEIGHTS_FILE, config_beside, lone_weights, run_folder_of
from llama_c4.checkpoint.weights import StoredWeights, Weights, load_weights
from llama_c4.config.compose import load_config, parse_config
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.overrides.from_config import override
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import check_is_one_model
from llama_c4.data.cache import TokenCache
from llama_c4.data.tokenization.tokenizer import Tokenizer
from llama_c4.evaluation.text import continuation, text_loss
from llama_c4.metrics.readers import read_lines
from llama_c4.metrics.records import FIELDS
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.sampling import Sampling
from llama_c4.run.build import model_of, trained_cache_of
from llama_c4.run.model_tokenizer import find_tokenizer
from llama_c4.run.published.import_run import opened_weights
from llama_c4.runtime.device_and_precision import Runtime, build_runtime
from llama_c4.runtime.process_state import library_call

ANYWHERE = (
    "runtime.device=auto",
    "runtime.deterministic=false",
    "runtime.threads=null",
    "runtime.attention=auto",
    "runtime.compile=false",
    "runtime.cuda_graph=false",
    "runtime.allocator=auto",
    "runtime.mkl=auto",
)
"""Instead of what a run was told about its own machine."""
ON_ANOTHER = (*ANYWHERE, "runtime.device=cpu")
"""For a machine that only looks at what another one is to compute."""


@final
class LoadedRun:
    """A trained model with what belongs to it. `load` makes one.

    Attributes:
        path: The state file or export that the weights come from.
        config: The configuration of the run.
        model: A `torch.nn.Module`: token ids [B, T] → logits [B, T, V].
    """

    def __init__(self, weights: Weights, config: RunConfig, runtime: Runtime, model: LanguageModel) -> None:
        self.path, self.config, self.model = weights.path, config, model
        self.weights, self.runtime = weights, runtime
        self.state = weights if isinstance(weights, StoredWeights) else None

    def take(self, worker: int | None) -> LanguageModel:
        """Give the model the weights of a packed worker; None is the model itself, or the workers' mean.

        Raises:
            CheckpointError: There is no such worker.
        """
        self.model.load_state_dict(dict(self.weights.of(worker)))
        return self.model

    @cached_property
    def cache(self) -> TokenCache:
        """The tokens that it was trained on. Errors are those of `trained_cache_of`."""
        identity = None if self.state is None else self.state.header.cache_identity
        return trained_cache_of(self.config, identity, state=self.path)

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """Has `encode(text)`, a list of token ids, and `decode(ids)`.

        Raises:
            DataError: The model was trained on no text, or the token cache, which holds the tokenizer, is gone.
            CheckpointError: Another cache lies there.
        """
        return find_tokenizer(self.config, self.weights)

    def generate(
        self,
        text: str = "",
        *,
        tokens: int = Sampling.tokens,
        temperature: float = Sampling.temperature,
        top_k: int | None = Sampling.top_k,
        seed: int = Sampling.seed,
    ) -> str:
        """A text, and how the model goes on behind it.

        The text begins a document, as in training. The model ends it after so many tokens, or earlier where it ends the
        document. It reads at most `config.model.context_length` tokens: where the text becomes longer, it forgets all
        but the last half of them and goes on from there.

        Args:
            text: The beginning; empty lets the model begin.
            tokens: How many are written at most.
            temperature: Below 1 likely tokens become more likely; 0 always takes the likeliest.
            top_k: Tokens that can be chosen, the likeliest ones; None allows all.
            seed: The same seed gives the same text.
        Raises:
            UserError: As `tokenizer`, or a value that means nothing.
            TrainingError: The model has diverged.
        """
        return text + "".join(self.stream(text, tokens=tokens, temperature=temperature, top_k=top_k, seed=seed))

    def stream(
        self,
        text: str = "",
        *,
        tokens: int = Sampling.tokens,
        temperature: float = Sampling.temperature,
        top_k: int | None = Sampling.top_k,
        seed: int = Sampling.seed,
    ) -> Iterator[str]:
        """What `generate` puts behind the text, piece by piece while it is written."""
        sampling = Sampling(tokens=tokens, temperature=temperature, top_k=top_k, seed=seed)
        return continuation(self.model, self.tokenizer, text, sampling, runtime=self.runtime)

    def loss(self, text: str) -> float:
        """Mean loss of a text, nats per target.

        Every token of the text is a target. The first is predicted from the end of another document, each other one
        from all before it; the end of this document does not count. A text longer than `config.model.context_length`
        is cut into blocks that do not see each other, as in validation.

        Raises:
            UserError: As `tokenizer`, or an empty text.
        """
        return text_loss(self.model, self.tokenizer, text, runtime=self.runtime)

    def records(self, kind: str = "train") -> list[dict[str, Any]]:
        """What the run has recorded, one dict a row, in order: `pandas.DataFrame(run.records("train"))`.

        Args:
            kind: `train`, `validation` (the subset, at the end of every epoch), `final_validation` (the whole split),
                or another one that the run has.
        Raises:
            UserError: There is no such kind, or the weights lie outside of their run folder.
        """
        place = run_folder_of(self.path)
        if place is None:
            raise CheckpointError(f"{self.path}: lies in no run folder, and the records do; load the run")
        faults: list[str] = []
        rows = [dict(record) for record in read_lines(place / "metrics.jsonl", faults)]
        for fault in faults:
            print(f"{fault}; passed over", file=sys.stderr)
        kinds = {*FIELDS, *(row["kind"] for row in rows)}
        if kind not in kinds:
            raise ConfigError(f"{kind!r} is no kind of record; there are {', '.join(sorted(kinds))}")
        return [row for row in rows if row["kind"] == kind]


@library_call()
def load(
    path: str | Path,
    worker: int | None = None,
    *,
    device: Literal["auto", "cpu", "cuda"] = "auto",
    cache_dir: str | Path | None = None,
) -> LoadedRun:
    """Load a trained model, on any machine.

    Args:
        path: A run folder (its furthest state; damaged ones are named and passed over), a published run, an export, a
            state file, or a file of weights with the config.yaml of its run beside it.
        worker: Packed runs: the number of a worker; None is the mean of all.
        device: Where it computes; auto takes a GPU where there is one.
        cache_dir: The token cache of the run, with its tokenizer, if it has been moved.
    Raises:
        UserError: Nothing to load there, no such worker, or no such device.
    """
    overrides = [] if device == "auto" else [f"runtime.device={device}"]
    if cache_dir is not None:
        overrides.append(override("data.cache_dir", str(cache_dir)))
    return load_here(opened_weights(Path(path).expanduser()), worker, overrides)


def load_here(path: Path, worker: int | None, overrides: Sequence[str]) -> LoadedRun:
    """The same with overrides of `runtime` and `data.cache_dir`."""
    run = open_run(path, overrides, here=[*ANYWHERE, *overrides])
    if run.state is not None:
        check_is_one_model(run.config.topology, worker, place=run.path)
    run.take(worker)
    return run


def open_run(path: Path, overrides: Sequence[str], *, here: Sequence[str] | None = None) -> LoadedRun:
    """A run whose model has taken no weights yet.

    Args:
        path: As for `load`.
        overrides: Of its configuration.
        here: In their place for what computes here; None computes exactly as the run did.
    Raises:
        CheckpointError: No such state, or none that is intact.
        ConfigError: A faulty override, or a machine that cannot do what is asked for.
    """
    both = (overrides, overrides if here is None else here)
    weights: Weights
    if (file := lone_weights(path)) is None:
        weights = stored = load_weights(path.parent if path.is_file() and path.name == WEIGHTS_FILE else path)
        for fault in stored.passed_over:
            print(f"{fault}; passed over", file=sys.stderr)
        config, computes = (parse_config(stored.header.config, words, source=stored.path) for words in both)
    else:
        place = config_beside(file)
        if place is None:
            raise CheckpointError(
                f"{file}: holds weights alone, and they do not say what model they are; put the config.yaml of the run "
                "or export that they come from beside them"
            )
        config, computes = (load_config(place, words) for words in both)
        weights = Weights(path=file, weights=read_weights_file(file, config.model), workers={})
    runtime = build_runtime(computes.runtime)
    return LoadedRun(weights, config, runtime, model_of(computes, runtime))
