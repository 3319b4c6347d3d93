"""Split keywords without delimiters count only if another file differs in just the keyword."""

import pytest

from llama_c4.data.split_names import FileSelection, select_by_name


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
