"""A class's stored argument never has text from the environment. Numbers and paths stay."""

import traceback
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from llama_c4.config.composition.dict_config import convert_dict_config
from llama_c4.config.composition.draft import finish
from llama_c4.config.composition.hydra_compose import compose_hydra
from llama_c4.config.environment_text import hide_variables, hide_variables_in_errors, hide_words
from llama_c4.config.errors import CheckpointError, ConfigError, DivergedError, TrainingError, UserError
from llama_c4.config.stored import parse_config, to_yaml
from llama_c4.run.checks.new_runs import check_new_runs
from llama_c4.run.compose import compose_config
from llama_c4.run.missing_outputs import list_missing_outputs
from llama_c4.run.preparation import run_preparation

TOKEN = "Zk3PqR9vX2mT"
REFERENCE = "${oc.env:HOOK}"
OBSERVER = ["model=tiny", "+callbacks.chat._target_=builtins.dict"]


@pytest.fixture(autouse=True)
def _environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOOK", TOKEN)


def compose_hook(value, *overrides):
    return compose_config([*OBSERVER, f"+callbacks.chat.hook={value}", *overrides])


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        ("'Bearer ${oc.env:HOOK}'", f"Bearer {REFERENCE}"),
        ("[a,{b:${oc.env:HOOK}}]", ["a", {"b": REFERENCE}]),
        ("{_target_:builtins.dict,key:${oc.env:HOOK}}", {"_target_": "builtins.dict", "key": REFERENCE}),
        ("'${oc.env:${vars.name}}'", REFERENCE),
        ("${vars.token}", REFERENCE),
        ("'${oc.decode:${oc.env:HOOK,null}}'", REFERENCE),
        ("/tmp/${oc.env:HOOK}/notes.txt", f"/tmp/{TOKEN}/notes.txt"),
        ("'/usr/bin/curl -u ${oc.env:HOOK}'", f"/usr/bin/curl -u {REFERENCE}"),
        ("'${oc.env:NO_SUCH_VARIABLE,quiet}'", "quiet"),
    ],
)
def test_observer_stores_a_reference(value, stored):
    config = compose_hook(value, "+vars.name=HOOK", f"+vars.token={REFERENCE}")
    assert config.callbacks["chat"].init_args == {"hook": stored}
    assert not config.run.overruled
    assert parse_config(to_yaml(config), source="toy") == config
    assert OmegaConf.create({"a": REFERENCE}).a == TOKEN  # the application's own configs still resolve


@pytest.mark.parametrize(
    ("text", "stays"),
    [
        *((text, True) for text in ("5", "10_000", "-inf", "true", "None", "/tmp/absent", "..")),
        *((text, False) for text in (f"/hooks/{TOKEN}", f"inf{TOKEN}")),
    ],
)
def test_numbers_and_paths_stay(text, stays, monkeypatch):
    monkeypatch.setenv("HOOK", text)
    assert compose_hook(REFERENCE).callbacks["chat"].init_args["hook"] == (text if stays else REFERENCE)
    assert bool(compose_hook(REFERENCE, "+callbacks.chat.affects_training=true").run.overruled) != stays


def test_path_with_a_space_stays_only_if_it_exists(tmp_path, monkeypatch):
    folder = tmp_path / "My Drive"
    monkeypatch.setenv("HOOK", str(folder))
    assert compose_hook(REFERENCE).callbacks["chat"].init_args["hook"] == REFERENCE
    folder.mkdir()
    assert compose_hook(REFERENCE).callbacks["chat"].init_args["hook"] == str(folder)


@pytest.mark.parametrize("text", [f"{{key: {TOKEN}}}", f"[{TOKEN}]"])
def test_text_that_is_decoded_to_a_container_is_refused(text, monkeypatch):
    monkeypatch.setenv("HOOK", text)
    (error,) = compose_hook("'${oc.decode:${oc.env:HOOK}}'").run.overruled
    assert error.startswith("callbacks.chat.hook=") and TOKEN not in error


def test_override_of_a_stored_config_stores_a_reference():
    config = parse_config(to_yaml(compose_hook("a")), [f"callbacks.chat.init_args.hook={REFERENCE}"], source="toy")
    assert config.callbacks["chat"].init_args == {"hook": REFERENCE}


@pytest.mark.parametrize(
    ("key", "overrides"),
    [
        ("callbacks.chat.key", [*OBSERVER, "+callbacks.chat.affects_training=true"]),
        ("aux_losses.z.key", ["+aux_losses.z._target_=builtins.dict"]),
        ("optim.key", ["optim._target_=torch.optim.SGD"]),
    ],
)
def test_class_in_the_recipe_is_refused_only_in_a_new_run(key, overrides):
    config = compose_config([*overrides, f"+{key}=[{REFERENCE}]"])
    (error,) = config.run.overruled
    assert error.startswith(f"{key}=") and "os.environ" in error and TOKEN not in error
    check_new_runs([config], [False])
    assert TOKEN in to_yaml(config)  # a stored run keeps its identity


@pytest.mark.parametrize(
    "override",
    [
        "+optim.teacher=/tmp/${oc.env:HOOK}/teacher.pt",
        "+optim.mode='${oc.env:NO_SUCH_VARIABLE,fast}'",
        "+optim.betas='${oc.decode:${oc.env:BETAS}}'",
        "run.name=${oc.env:HOOK}",
        "logging.wandb.tags=[${oc.env:HOOK}]",
    ],
)
def test_nearest_correct_uses_are_accepted(override, monkeypatch):
    monkeypatch.setenv("BETAS", "[0.9, 0.99]")
    assert not compose_config(["optim._target_=torch.optim.Adam", override]).run.overruled


def test_application_that_composes_its_own_config_stores_a_reference():
    composed = compose_hydra([*OBSERVER, f"+callbacks.chat.hook={REFERENCE}"])
    config = convert_dict_config(composed, lambda build_draft: finish(build_draft(), None))
    assert config.callbacks["chat"].init_args == {"hook": REFERENCE}


@pytest.mark.parametrize("key", ["run.name", "run.output_dir"])
def test_text_that_names_the_runs_folder_is_no_secret(key, monkeypatch):
    monkeypatch.setenv("NAME", "ablation")
    common = ["optim._target_=torch.optim.Adam", f"{key}=${{oc.env:NAME}}"]
    assert not compose_config([*common, f"+optim.log=${{{key}}}/log"]).run.overruled
    assert compose_config([*common, f"+optim.log=${{{key}}}/{REFERENCE}"]).run.overruled


def test_a_variable_in_the_output_folder_is_accepted_once_that_exists(monkeypatch):
    monkeypatch.setenv("NAME", "ablation")
    Path("outputs").mkdir()
    overrides = ["run.output_dir=outputs/${oc.env:NAME}", "+optim.tag=${oc.env:NAME}"]
    assert not compose_config(["optim._target_=torch.optim.Adam", *overrides]).run.overruled


def test_an_argument_that_names_the_run_is_no_secret():
    overrides = [f"+optim.tag={REFERENCE}", "run.name=${optim.tag}"]
    assert not compose_config(["optim._target_=torch.optim.Adam", *overrides]).run.overruled


def test_text_that_equals_the_written_default_is_no_secret():
    assert not compose_config(["optim._target_=torch.optim.Adam", f"+optim.a='${{oc.env:HOOK,{TOKEN}}}'"]).run.overruled


def test_new_cache_of_a_class_with_such_text_is_refused():
    config = compose_config(["model=tiny", "data._target_=builtins.dict", f"+data.key={REFERENCE}"])
    with pytest.raises(ConfigError, match=r"data\.key=.*os\.environ"):
        run_preparation(config, verify=False)


def test_run_that_has_stored_the_text_has_the_same_observer():
    assert not list_missing_outputs(compose_hook(TOKEN), compose_hook(REFERENCE))
    assert list_missing_outputs(compose_hook("other"), compose_hook(REFERENCE))


def test_a_users_error_that_quotes_a_variable_keeps_its_exit_code(monkeypatch):
    monkeypatch.setenv("TAG", "muon_ablation")
    with pytest.raises(UserError) as raised, hide_variables_in_errors(["${oc.env:TAG}"], TrainingError):
        raise CheckpointError("muon_ablation.pt is corrupt")
    assert "muon_ablation" not in str(raised.value)


def test_a_class_that_a_variable_names_is_stored_by_its_name(monkeypatch):
    monkeypatch.setenv("CLASS", "builtins.dict")
    config = compose_hook(
        "{_target_:${oc.env:CLASS}}", "optim._target_=torch.optim.SGD", "+optim.a._target_=${oc.env:CLASS}"
    )
    assert config.callbacks["chat"].init_args == {"hook": {"_target_": "builtins.dict"}}
    assert not config.run.overruled


def test_such_text_stops_prepare_only_for_the_data_of_a_new_cache(monkeypatch):
    def stop(data):
        raise InterruptedError

    monkeypatch.setattr("llama_c4.run.preparation.build_source", stop)
    Path("stored").mkdir()
    data = ["data._target_=builtins.dict", f"+data.key={REFERENCE}", "data.cache_dir=stored"]
    optim = ["optim._target_=torch.optim.SGD", f"+optim.key={REFERENCE}", "data.cache_dir=new"]
    for overrides in (data, optim):
        with pytest.raises(InterruptedError):
            run_preparation(compose_config(["model=tiny", *overrides]), verify=False)


@pytest.mark.parametrize(("text", "is_hidden"), [("Zk3-qR9v", True), ("Zk3PqR9", False)])
def test_only_a_text_of_eight_characters_or_more_is_hidden(text, is_hidden, monkeypatch):
    monkeypatch.setenv("HOOK", text)
    assert hide_variables(["UNSET_VARIABLE", "HOOK"], f"a {text}") == f"a {REFERENCE if is_hidden else text}"
    monkeypatch.setenv("HOOK", f"https://chat.invalid/{text}")
    assert (text not in hide_words(["UNSET_VARIABLE", "HOOK"], f"no /{text}")) == is_hidden


@pytest.mark.parametrize("error", [DivergedError(TOKEN), OSError("no answer")], ids=["diverged", "without the text"])
def test_a_divergence_and_an_error_without_the_text_stay_as_they_are(error):
    with pytest.raises(type(error)) as raised, hide_variables_in_errors([REFERENCE], TrainingError):
        raise error
    assert raised.value is error


@pytest.mark.parametrize("error_type", [OSError, CheckpointError])
def test_no_traceback_shows_the_text_in_the_cause_of_an_error(error_type):
    with pytest.raises((TrainingError, UserError)) as raised, hide_variables_in_errors([REFERENCE], TrainingError):
        raise error_type("no answer") from ValueError(TOKEN)
    output = "".join(traceback.format_exception(raised.value))
    assert "no answer" in output and TOKEN not in output
