"""Distinguish deliberate split names and separators from ordinary text."""

import pytest

from llama_c4.commands.main import main
from llama_c4.data.sources.dataset_folder import FileSelection, select_by_name


@pytest.mark.parametrize(
    ("train", "validation"),
    [
        (["TinyTrain.txt"], ["TinyValid.txt"]),
        (["traindata1.txt", "traindata2.txt"], ["valdata.txt"]),
        (["MyTraining/a.txt"], ["MyValidation/a.txt"]),
        (["train.txt"], ["heldout.txt"]),
        (["DevOps.txt", "constraints.txt", "festival.txt", "contest.txt"], []),
    ],
)
def test_undelimited_keywords(train, validation):
    names = {name: name for name in train + validation}
    assert select_by_name(names, explicit=False) == FileSelection(train, validation)


def test_an_additional_training_file_does_not_displace_the_corpus():
    names = {name: name for name in ("corpus.txt", "extra_train.txt", "val.txt", "test.txt")}
    assert select_by_name(names, explicit=False).train == ["corpus.txt", "extra_train.txt"]


@pytest.mark.slow
def test_prepare_warns_about_an_ambiguous_name_and_an_unused_separator(tmp_path, capsys):
    (tmp_path / "wiki").mkdir()
    for name in ("Val_Kilmer", *range(40)):
        (tmp_path / f"wiki/{name}.txt").write_text(f"Article {name}. <|endoftext|>\n" * 20)
    files = ["data=files", f"data.files={tmp_path}/wiki", f"data.cache_dir={tmp_path}/cache"]
    assert main(["prepare", "model=tiny", "model.vocab_size=270", "data.prepare_processes=1", *files]) == 0
    output = capsys.readouterr()
    assert "train: 38 documents" in output.out and "every 20 documents" in output.out
    assert "Val_Kilmer.txt" in output.err and "data.separator=<|endoftext|>" in output.err
