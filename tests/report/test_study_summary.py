"""What a study shows and what it does not, in words that follow from its runs."""

import json
import math

import pytest
from markdown_it import MarkdownIt

from llama_c4.commands.main import main
from llama_c4.report.study_summary import markdown, read_studies, section, tree
from tests.stats.published import COSINE
from tests.studies.fake_studies import write_study

SEEDS = (42, 43, 44)


def runs(*losses):
    return dict(zip(SEEDS, losses, strict=False))


def lr(value, beta2=0.98):
    return (("optim.lr", value), ("optim.beta2", beta2))


CELLS = {
    lr(0.002): runs(4.700, 4.703, 4.699),
    lr(0.004): runs(4.601, 4.606, 4.602),
    lr(0.005): runs(4.604, 4.605, 4.600),
    lr(0.008): runs(4.640, 4.646, 4.641),
    lr(0.016): runs(4.9, math.nan, 5.0),
    lr(0.004, 0.5): runs(4.63, 4.632, 4.631),
}


@pytest.fixture
def study(tmp_path):
    write_study(tmp_path / "rates", CELLS)
    return tmp_path / "rates"


def test_claims_say_what_a_value_costs(study):
    (found,) = read_studies(study)
    claims = {(claim.setting, claim.value): claim for claim in found.claims}
    assert {key: claim.verdict for key, claim in claims.items()} == {
        ("optim.lr", "0.002"): "worse",
        ("optim.lr", "0.005"): "undecided",
        ("optim.lr", "0.008"): "worse",
        ("optim.beta2", "0.5"): "worse",
    }
    slow = claims["optim.lr", "0.002"]
    assert slow.costs == pytest.approx((0.099 + 0.097 + 0.097) / 3)
    assert slow.interval[0] < slow.costs < slow.interval[1]


def test_the_page_says_what_was_not_shown(study):
    text = markdown(study)
    assert markdown(study) == text
    assert "Before you publish a difference, run it again with new seeds" in text
    assert "Inconclusive: `beta2=0.98 lr=0.005`. All other" in text
    assert "the loss still falls at the highest `optim.beta2`: try higher ones" in text
    assert "1 of 18 runs: `run-4-43` diverged" in text
    assert "**held fixed, so not tested**: `data=sample`" in text


def test_what_to_run_next(tmp_path):
    workers = {(("topology.num_workers", n),): COSINE[f"{name} 80"] for n, name in {1: "sync", 4: "4 workers"}.items()}
    write_study(tmp_path, workers)
    text = markdown(tmp_path)
    assert "20 seeds per recipe" in text
    assert "the loss still falls" not in text


def test_one_seed_shows_nothing(tmp_path):
    write_study(tmp_path, {lr(0.002): runs(4.7), lr(0.004): runs(4.6)})
    (found,) = read_studies(tmp_path)
    assert [claim.verdict for claim in found.claims] == ["observed"]
    assert "| not tested |" in markdown(tmp_path)


def test_what_is_at_an_edge_and_what_is_not(tmp_path):
    def cell(decay, **more):
        return (("optim.weight_decay", decay), *((f"optim.{name}", value) for name, value in more.items()))

    cells = {cell(0): runs(4.6, 4.601, 4.602), cell(0.1): runs(4.603, 4.604, 4.605)}
    cells |= {cell(0.2): runs(4.61, 4.611, 4.612), cell(9.0): runs(math.nan)}
    write_study(tmp_path, cells | {cell(0.1, momentum=0.5): runs(4.9)})  # the others are older than this setting
    (found,) = read_studies(tmp_path)
    assert (found.edges, found.walls) == ({}, ["optim.weight_decay=9.0"])
    assert [(claim.interval, claim.verdict) for claim in found.claims if claim.setting == "optim.momentum"] == [
        (None, "worse")
    ]
    assert "No recipe with `optim.weight_decay=9.0` has finished" in markdown(tmp_path)


def test_more_seeds_of_a_single_recipe_are_no_advice(tmp_path):
    write_study(tmp_path, {lr(0.004): runs(4.601, 4.606, 4.602)})
    text = markdown(tmp_path)
    assert "run a second recipe" in text
    assert "other seeds, such as" not in text


def test_the_noise_of_another_text_is_not_borrowed(tmp_path):
    other = [(*lr(rate), ("data.name", "c4")) for rate in (0.002, 0.004)]
    write_study(tmp_path, CELLS | {other[0]: runs(3.7), other[1]: runs(3.6)})
    known, unknown = read_studies(tmp_path)
    assert known.ranking.noise is not None
    assert unknown.ranking.noise is None


def test_new_seeds_of_the_best_are_what_to_quote(tmp_path):
    write_study(tmp_path, CELLS | {lr(0.004): {**CELLS[lr(0.004)], 7: 4.600, 8: 4.602}})
    assert "4.6010 (mean of 2 seeds)" in markdown(tmp_path)


def test_programs_get_strict_json(study, capsys):
    assert main(["card", str(study), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found == json.loads(json.dumps(tree(study)))
    assert found["studies"][0]["claims"][0]["verdict"] == "worse"
    assert list(found["studies"][0]["losses"].values())[4] == {"42": 4.9, "43": None, "44": 5.0}


def test_a_question_is_asked_before_the_first_result(tmp_path, capsys):
    folder = tmp_path / "not there yet" / "later"
    assert main(["card", str(folder), "--ask", "Does `<b>0.004</b>` win | or not?"]) == 0
    assert "No run has begun yet" in markdown(folder)
    assert main(["card", str(folder), "--ask", "Another one?"]) == 2
    assert "asks already" in capsys.readouterr().err
    write_study(folder, CELLS)
    assert "Does `&lt;b&gt;0.004&lt;/b&gt;` win | or not?" in MarkdownIt().render(markdown(folder))
    assert "<b>" not in section(read_studies(folder), {"time": "2026-01-01T00:00:00", "question": "<b>?"})
    write_study(tmp_path / "done", CELLS)
    assert main(["card", str(tmp_path / "done"), "--ask", "Too late?"]) == 2
    assert "has its final loss already" in capsys.readouterr().err


def test_text_of_users_stays_text(tmp_path):
    write_study(tmp_path, {(("optim.name", "a|b`<i>"),): runs(1, 2), (("optim.name", "c"),): runs(3, 4)})
    assert r"a\|b'<i>" in markdown(tmp_path)
    assert "<i>" not in section(read_studies(tmp_path))
