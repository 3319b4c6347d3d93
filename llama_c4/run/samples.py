"""Text that a model writes at the end of its run, for its report: documents of the validation split, begun and left."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from llama_c4.config.schema import RunConfig, TextConfig
from llama_c4.data.cache import TokenSplit
from llama_c4.data.tokenization.tokenizer import kept_tokenizer
from llama_c4.evaluation.text import continuation
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.sampling import Sampling
from llama_c4.run.build import which_of
from llama_c4.run.probes import Shared
from llama_c4.runtime.atomic_io import write_json

SAMPLES_FILE = "samples.json"
BEGINNING = 16
"""Tokens of a document that the model is given."""
SAMPLING = Sampling(tokens=48)
SEARCHED = 1 << 16
"""Tokens at the front of the split in which documents begin."""


def write_samples(
    config: RunConfig, shared: Shared, model: Callable[[], LanguageModel], place: Path, *, update: int
) -> None:
    """Write `evaluation.samples` texts into a run folder. There are none without text, or of independent workers.

    A request to stop leaves out those that are still to be written.

    Args:
        config: Of the run.
        shared: Its tokens, device and stop.
        model: Makes the trained model.
        place: The run folder.
        update: After which the model is taken.
    Raises:
        UserError, TrainingError: The tokenizer cannot be read, the model has diverged, or the disk is full.
    """
    data, wanted = config.data, config.evaluation.samples
    if not wanted or not isinstance(data, TextConfig) or not which_of(config.topology, config.evaluation).mean:
        return
    tokenizer, own = kept_tokenizer(shared.cache.path, shared.cache.manifest["tokenizer"]), model()
    samples: list[dict[str, str]] = []
    for tokens in _beginnings(shared.cache.validation, tokenizer.eos_id):
        # The reason is known without the other processes of the run, which have ended.
        if len(samples) == wanted or shared.stop.reason is not None:
            break
        text = tokenizer.decode(tokens).rstrip("\N{REPLACEMENT CHARACTER}")
        pieces = continuation(own, tokenizer, text, SAMPLING, runtime=shared.runtime)
        samples.append({"text": text, "written": "".join(pieces)})
    chosen = {"temperature": SAMPLING.temperature, "top_k": SAMPLING.top_k, "seed": SAMPLING.seed}
    write_json(place / SAMPLES_FILE, {"update": update, **chosen, "samples": samples})


def _beginnings(split: TokenSplit, end: int) -> Iterator[list[int]]:
    """The first tokens of every document that is longer."""
    tokens = split.read(0, min(SEARCHED, split.num_tokens)).tolist()
    begin = 0
    while end in tokens[begin:]:
        stop = tokens.index(end, begin)
        if stop - begin > BEGINNING:
            yield tokens[begin : begin + BEGINNING]
        begin = stop + 1
