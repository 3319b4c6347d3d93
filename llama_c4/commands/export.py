"""`llama-c4 export`: write weights for transformers or as plain safetensors, or runs as a dataset."""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path

from llama_c4.commands.command import WORKER_HELP, Command, add_state, checked_state
from llama_c4.config.architecture import document_token, llama_only
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.runtime.torch_import import importing_torch


def add_arguments(parser: ArgumentParser) -> None:
    add_state(parser)
    parser.add_argument(
        "--to",
        type=Path,
        required=True,
        metavar="FOLDER",
        help="write to this new folder, or add a run to this dataset export",
    )
    parser.add_argument("--tokenizer", action="store_true", help="the tokenizer too")
    parser.add_argument(
        "--update",
        type=int,
        metavar="N",
        help="the weights after update N, rebuilt from the nearest state and the updates that the run has stored",
    )
    parser.add_argument(
        "--as",
        dest="form",
        choices=["transformers", "safetensors", "dataset"],
        help="write weights for transformers (default for a Llama), plain safetensors (default for other models), or a "
        "dataset to publish: a whole run with its fixed set, or tables of all runs in a folder",
    )
    parser.add_argument("--worker", type=int, metavar="K", help=WORKER_HELP)


def run(args: Namespace) -> int:
    if args.form != "dataset":
        return _export(args.path, args.to, args.form, tokenizer=args.tokenizer, worker=args.worker, update=args.update)
    if odd := [f"--{name}" for name in ("update", "worker") if getattr(args, name) is not None]:
        raise ConfigError(f"{', '.join(odd)}: means nothing with --as dataset, which takes the whole run; leave it out")
    if args.tokenizer:
        raise ConfigError("--tokenizer: --as dataset includes a run's tokenizer automatically; remove the option")
    if args.path.is_dir() and not (args.path / "config.yaml").is_file():
        from llama_c4.run.published.export_study import publish_study

        return publish_study(args.path, args.to)
    from llama_c4.run.published.export_run import run_publication
    from llama_c4.run.published.import_run import opened

    return run_publication(opened(args.path, at="all"), args.to)


def _export(path: Path, to: Path, form: str | None, *, tokenizer: bool, worker: int | None, update: int | None) -> int:
    """Write model.safetensors, the configuration and, on request, the tokenizer.

    Raises:
        CheckpointError: No such state or worker, no worker where they are independent, or the folder exists; the
            tokenizer is wanted and the cache in place is another one.
        DataError: The tokenizer is wanted and the cache is gone or has none.
    """
    if update is not None and update < 0:
        way = "0 is the initial weights; without --update it is the furthest state"
        raise ConfigError(f"--update {update}: updates are counted from the beginning, {way}")
    from llama_c4.run.published.import_run import opened_weights

    path = checked_state(opened_weights(path, rebuild=update), worker)
    with importing_torch():
        from llama_c4.checkpoint.huggingface import export_hugging_face, export_safetensors
        from llama_c4.checkpoint.paths import CONFIG_FILE
        from llama_c4.checkpoint.rebuild_weights import weights_after
        from llama_c4.checkpoint.weights import load_weights
        from llama_c4.config.compose import parse_config
        from llama_c4.config.schema import LlamaConfig, MarkovConfig
        from llama_c4.config.workers import check_is_one_model
        from llama_c4.run.model_tokenizer import find_tokenizer, tokenizer_files

    if update is None:
        stored = load_weights(path)
    else:
        rebuilt = weights_after(path, update)
        stored = replace(rebuilt.base, weights=rebuilt.weights)
    for fault in stored.passed_over:
        print(f"{fault}; passed over", file=sys.stderr)
    config = parse_config(stored.header.config, source=stored.path)
    check_is_one_model(config.topology, worker, place=stored.path)
    if tokenizer and isinstance(config.data, MarkovConfig):
        raise DataError(f"data={config.data.name}: has no tokenizer; leave --tokenizer out")
    kept = find_tokenizer(config, stored) if tokenizer else None
    form = form or ("transformers" if isinstance(config.model, LlamaConfig) else "safetensors")
    if form == "safetensors":
        files = {CONFIG_FILE: stored.header.config.encode()} | (tokenizer_files(kept) if kept else {})
        export_safetensors(stored.of(worker), to, files=files)
    else:
        if kept and kept.is_whole is False:
            print(
                f"{config.data.cache_dir}: was made without the added tokens of its tokenizer, so the model never saw "
                "them; transformers uses them, for runs of spaces for example"
            )
        export_hugging_face(
            dict(stored.of(worker)),
            llama_only(config.model, "the format of transformers", way="use --as safetensors"),
            to,
            tokenizer_json=kept.data if kept else None,
            eos_token=kept.eos_token if kept else None,
            eos_id=kept.eos_id if kept else None,
            run_config=stored.header.config,
        )
    whose = f", worker {worker}" if worker is not None else ", mean of the workers" if stored.workers else ""
    print(f"wrote {to}: the weights of {stored.path} ({stored.position}{whose})")
    if update is not None and rebuilt.num_added:
        print(
            f"rebuilt after update {update}, {rebuilt.num_added} stored updates away from that state, to within "
            f"{rebuilt.relative_error:.1e} of the norm of all weights"
        )
        if rebuilt.left_out:
            print(f"updates of {', '.join(rebuilt.left_out)} are not stored: as in that state")
    if form == "transformers" and document_token(config.model) is not None:
        print(
            "it was trained on documents that do not see each other, and transformers does not part them: give it one"
        )
    return 0


COMMANDS = [
    Command(
        "export",
        "write weights for transformers or as safetensors, or runs as a dataset",
        [
            "llama-c4 export outputs/demo --to outputs/demo-hf --tokenizer",
            "llama-c4 export outputs/RUN --update 40 --to outputs/after-40",
            "llama-c4 export outputs/RUN --as dataset --to outputs/RUN-dataset",
            "llama-c4 export outputs --as dataset --to study",
        ],
        add_arguments,
        run,
    )
]
