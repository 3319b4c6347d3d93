"""Turn off each shortcut with which a subclass or an edit of Llama would compute something else than its plain modules.

A *shortcut* is a way in which a run departs from calling the modules as the constructor left them; see
`model.custom.SHORTCUTS`. The models' own conditions recognize common changes. This check compares results instead.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from llama_c4.config.custom_model import extends_llama
from llama_c4.config.errors import ConfigError
from llama_c4.config.instantiate import describe_exception, import_target
from llama_c4.config.schema import CustomModelConfig, RunConfig
from llama_c4.model.custom import SHORTCUTS
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.probe_pass import PassResult, ProbePass
from llama_c4.run.build import build_run_model
from llama_c4.run.checks.edited_llama import adapt_to_edited_llama, format_model_subject
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.user_code.snapshot import has_edited_llama

SHORT_LENGTH = 16
ALL_SHORTCUTS = frozenset(SHORTCUTS)
Build = Callable[[frozenset[str]], LanguageModel]
"""Constructs the model without the given shortcuts."""


@dataclass(frozen=True)
class Reference:
    """The results of a model's plain modules.

    Attributes:
        disabled: The shortcuts that were off: all of them, unless the model runs only after the cast.
    """

    probe: ProbePass
    disabled: frozenset[str]
    result: PassResult

    def compare(self, build: Callable[[], LanguageModel]) -> str | None:
        """Describe how another construction of the model differs, as in "changes the training loss", or return None."""
        try:
            result = self.probe.run(build)
        except Exception as error:  # user code may raise anything
            first_line = describe_exception(error).splitlines()[0]
            return f"fails with {first_line.rstrip('.')}"
        difference = self.probe.find_difference(result, self.result)
        return None if difference is None else f"changes {difference}"


def check_shortcuts(config: RunConfig, runtime: Runtime) -> Runtime:
    """Return the runtime without the shortcuts that change the model's results, and with a warning for each.

    Raises:
        ConfigError: The model cannot be constructed, or returns no logits.
    """
    runtime = adapt_to_edited_llama(config, runtime)
    model = config.model
    is_subclass = isinstance(model, CustomModelConfig) and extends_llama(import_target("model", model.class_path))
    if not is_subclass and not has_edited_llama(model):
        return runtime

    def build(disabled: frozenset[str]) -> LanguageModel:
        return build_run_model(config, replace(runtime, disabled_shortcuts=disabled | runtime.disabled_shortcuts))

    reference = _run_plain_modules(build, model.context_length, allows_autocast=runtime.precision == "bfloat16")
    if reference is None:
        disabled = ALL_SHORTCUTS - {"cast"}
        problems = ["it fails on the tokens that check the faster implementations, so the run uses its plain modules."]
    else:
        disabled, problems = _find_wrong_shortcuts(build, reference)
        # The comparison is eager. Compiled code cannot restore a buffer, and may recompute from its updated value.
        recomputes = config.runtime.recompute and "recompute" not in disabled
        if recomputes and runtime.compile_mode is not None and (buffer := reference.result.updated_buffer):
            disabled |= {"recompute"}
            problems.append(
                f"{SHORTCUTS['recompute']} is turned off, because compiled code would recompute with the updated "
                f"buffer {buffer}. To keep it, set runtime.compile=false."
            )
    warnings = [f"warning: {format_model_subject(model)}: {problem}" for problem in problems]
    disabled |= runtime.disabled_shortcuts
    return replace(runtime, disabled_shortcuts=disabled, notes=(*runtime.notes, *warnings))


def _run_plain_modules(build: Build, context_length: int, *, allows_autocast: bool) -> Reference | None:
    """Run the plain modules in the cheapest and most precise way that they support. Return None if all ways fail."""
    probes = [ProbePass(min(SHORT_LENGTH, context_length))]
    if context_length > SHORT_LENGTH:  # some models work only at their full length
        probes.append(ProbePass(context_length))
    if allows_autocast:
        probes += [replace(probe, uses_autocast=True) for probe in probes]
    for probe in probes:
        for disabled in (ALL_SHORTCUTS, ALL_SHORTCUTS - {"cast"}):  # a float64 buffer from NumPy needs the cast
            try:
                result = probe.run(partial(build, disabled), averages_loss=True)
            except ConfigError:
                raise
            except Exception:  # a real error recurs in the run's own passes, which report it
                continue
            return Reference(probe, disabled, result)
    return None


def _find_wrong_shortcuts(build: Build, reference: Reference) -> tuple[frozenset[str], list[str]]:
    """Return the shortcuts to turn off, and a sentence about each problem."""
    difference = reference.compare(partial(build, frozenset()))
    if difference is None:
        return frozenset(), []
    usual_cause = frozenset({"recompute"})
    if reference.compare(partial(build, usual_cause)) is None:
        return usual_cause, [_describe_wrong_shortcut("recompute", difference)]

    problems = []
    disabled = reference.disabled
    build_plain = partial(build, disabled)
    if difference := reference.compare(build_plain):  # no shortcut is to blame for this one
        reference = replace(reference, result=reference.probe.run(build_plain))
        if reference.compare(build_plain):
            problem = (
                "two constructions with the same seed give different results, so the faster implementations cannot be "
                "checked, and the run uses its plain modules. Use the global random number generators."
            )
            return disabled, [problem]
        problems.append(
            "training backpropagates the summed loss and then divides the gradient by the number of tokens, which "
            f"{difference}. Keep hooks and autograd functions linear in the gradient, and add loss terms with "
            "+aux_losses.NAME._target_=FUNCTION."
        )

    for shortcut in SHORTCUTS:
        candidate = disabled - {shortcut}
        if difference := reference.compare(partial(build, candidate)):
            problems.append(_describe_wrong_shortcut(shortcut, difference))
        else:
            disabled = candidate
    return disabled, problems


def _describe_wrong_shortcut(shortcut: str, difference: str) -> str:
    return f"{SHORTCUTS[shortcut]} is turned off, because it {difference}. The class trains as written."
