# `make demo` and `make test` create .venv and install what they need. PYTHON selects its interpreter (3.15 or newer).
PYTHON ?= python3
BIN := .venv/bin
WORKERS ?= 2
# Selects the runs of `make test-pairs`.
SEED ?= 0
# Selects a part of `make test-slow` or `make test-release`, such as TESTS=tests/trainer or TESTS=--ignore=tests/end_to_end.
TESTS ?=
# The demo's run name and extra overrides, such as DEMO="training.total_tokens=131072".
DEMO_NAME ?= demo
DEMO ?=
INSTALLED := .venv/.installed
SETUP := .venv/.set-up
# Not empty if the command starts the Python of another folder, as it does after the checkout was moved or copied.
MOVED := $(shell grep -sLF -e "$$(pwd -P)/.venv/" -e "$$(cd .venv 2>/dev/null && pwd -P)/bin/" $(BIN)/llama-c4)
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt
PYTEST := OMP_NUM_THREADS=1 $(BIN)/python -m pytest -n $(WORKERS)
# Container images often disable bytecode caching, which would make every process recompile its imports.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help setup demo compare full-batch test test-slow test-release test-all test-pairs test-fast null-device lint docs clean

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 12

setup: $(SETUP)  ## create .venv and install the project with its development tools

# Runtime dependencies. A pinned torch is installed first, because an unpinned one may download gigabytes. --no-compile
# saves a minute: the demo imports only a small part of these packages.
$(INSTALLED): pyproject.toml constraints.txt $(if $(realpath $(BIN)/python),,reinstall) $(if $(MOVED),reinstall)
	@sh scripts/create_venv.sh $(PYTHON)
	$(PIP) --no-compile torch
	$(PIP) --no-compile -e .
	@touch $@

# Repeats the installation if .venv was moved, or if its interpreter was removed, as by an upgrade of the system.
.PHONY: reinstall

# pip uses one core, so the other compiles the packages that are already installed; the rest compile on import. Errors of
# compileall are ignored, because some packages have templates that are not valid Python.
$(SETUP): $(INSTALLED)
	$(BIN)/python -W ignore -m compileall -qq -x /tests/ llama_c4 .venv/lib/*/site-packages/*/ & \
	$(PIP) --no-compile -e '.[dev]' && wait
	@touch $@

demo: $(INSTALLED)  ## prepare data, train, write a report and generate text; offline, in minutes on two CPU cores
	$(BIN)/llama-c4 prepare experiment=demo
	$(BIN)/python train.py experiment=demo run.on_finished=restart $(DEMO) run.name=$(DEMO_NAME)
	$(BIN)/llama-c4 report outputs/$(DEMO_NAME) --out outputs/$(DEMO_NAME)/report.html
	$(BIN)/llama-c4 generate outputs/$(DEMO_NAME) "My fellow citizens"

# All four runs read the same sequences in the same order. docs/appendix/results.md describes the tuning.
COMPARE := experiment=demo_packed run.output_dir=outputs/compare
compare: $(INSTALLED)  ## compare synchronous training with four packed workers (AWC, ATC, no mixing)
	$(BIN)/llama-c4 prepare experiment=demo
	$(BIN)/python train.py -m $(COMPARE) topology=packed4_awc,packed4_atc,packed4_identity optim.lr=0.009 \
		evaluation.per_worker=true
	$(BIN)/python train.py $(COMPARE) topology=sync optim.lr=0.007
	$(BIN)/llama-c4 report outputs/compare --out outputs/compare.html

full-batch: $(INSTALLED)  ## compare full-batch training with small batches and fresh data, three seeds each
	$(BIN)/llama-c4 prepare sweep=full_batch control=none runtime.seed=42
	$(BIN)/python train.py -m sweep=full_batch
	$(BIN)/llama-c4 report outputs/full_batch --out outputs/full_batch.html

test: $(SETUP)  ## run the fast tests: every package, every command, and a kill and resume for each engine
	$(PYTEST) --dist worksteal -m 'not slow and not external_data' --durations=0 --durations-min=1

# The tests of a file share expensive fixtures (clusters, caches, finished runs), so each file runs in one worker.
test-slow: $(SETUP)  ## run the slow tests: end-to-end runs, torch.compile, SLURM, a browser, documented commands, external data
	$(PYTEST) --dist loadfile --no-loadscope-reorder -m '(slow or external_data) and not release' --durations=0 --durations-min=1 $(TESTS)

test-release: $(SETUP)  ## run the release tier: expensive variants of the slow tests
	$(PYTEST) --dist loadfile --no-loadscope-reorder -m release --durations=0 --durations-min=1 $(TESTS)

test-all: test test-slow test-release  ## run all tests

test-pairs: $(SETUP)  ## test all pairs of features, of which the slow tests run a selection; SEED=N picks other runs
	$(PYTEST) --dist worksteal tests/combinations --all-pairs $(SEED)

test-fast: test

# Downloads 0.8 GB and takes 2.2 GB: a CUDA build of torch without NVIDIA's libraries.
null-device: .null_device/.made  ## build the emulated GPU, on which `make test-slow` runs the CUDA and NCCL code

.null_device/.made: $(SETUP) $(wildcard tests/emulated_gpu/library/*.*)
	$(BIN)/python tests/emulated_gpu/library/build.py .null_device
	@touch $@

lint: $(SETUP)  ## check formatting, style, types and import layers
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: $(SETUP)  ## regenerate docs/reference/ from the config schema and the argument parser
	$(BIN)/python scripts/generate_reference.py

clean:  ## remove the environment and tool caches; run folders are kept
	rm -rf .venv .null_device .pytest_cache .mypy_cache .ruff_cache .import_linter_cache build dist *.egg-info
