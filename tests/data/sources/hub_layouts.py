"""Small datasets in the file layouts of FineWeb-Edu, DCLM and TinyStories."""

from pathlib import Path
from typing import Any

import pyarrow
from pyarrow import parquet

WEB: dict[str, Any] = {
    "id": "<urn:uuid:1>", "dump": "CC-MAIN-2024-10", "url": "https://example.org", "file_path": "s3://a.warc.gz",
    "language": "en", "language_score": 0.97, "token_count": 412, "score": 3.4, "int_score": 3,
}  # fmt: skip
DCLM: dict[str, Any] = {
    "bff_contained_ngram_count_before_dedupe": 3, "language_id_whole_page_fasttext": {"en": 0.96},
    "metadata": {"Content-Length": "9120", "WARC-Type": "response"}, "previous_word_count": 310,
    "url": "http://example.org/tap", "warcinfo": "software: example",
}  # fmt: skip


def story(number: int) -> str:
    return f"Tom’s kite {number}. " + " ".join(str(number * word * 7919 % 9973) for word in range(30))


def write(file: Path, numbers: range, others: dict[str, Any], *, text_field: str = "text") -> None:
    """Write a parquet file with several row groups."""
    file.parent.mkdir(parents=True, exist_ok=True)
    texts = [story(number) for number in numbers]
    table = pyarrow.table({text_field: texts, **{name: [value] * len(texts) for name, value in others.items()}})
    parquet.write_table(table, file, row_group_size=20)


def fineweb_edu(root: Path) -> None:
    root.mkdir()
    (root / "README.md").write_text(
        "---\nconfigs:\n- config_name: default\n  data_files:\n  - split: train\n    path: data/*/*\n"
        "- config_name: sample-10BT\n  data_files:\n  - split: train\n    path: sample/10BT/*\n---\n"
    )
    write(root / "data" / "CC-MAIN-2024-10" / "000_00000.parquet", range(900, 950), WEB)
    for file in range(3):
        write(root / "sample" / "10BT" / f"{file:03}_00000.parquet", range(50 * file, 50 * file + 50), WEB)


def dclm(root: Path) -> None:
    for part in range(2):
        folder = root / "filtered" / "OH_eli5" / "fasttext" / "processed_data" / "global-shard_01_of_10"
        for file in range(3):
            name = f"shard_{file:08}_processed.parquet"
            first = 1000 * part + 50 * file
            write(folder / f"local-shard_{part}_of_10" / name, range(first, first + 50), DCLM)


def tinystories(root: Path) -> None:
    for file in range(2):
        write(
            root / "data" / f"train-{file:05}-of-00002-2d5a1467fff1081b.parquet", range(50 * file, 50 * file + 50), {}
        )
    write(root / "data" / "validation-00000-of-00001-869c898b519ad725.parquet", range(100, 150), {})


LAYOUTS = {"fineweb_edu": fineweb_edu, "dclm": dclm, "tinystories": tinystories}
VALIDATION_DOCUMENTS = {"fineweb_edu": 8, "dclm": 8, "tinystories": 50}
"""Of the 150 documents of each layout. Without a validation split, one of every 20 is held out."""
