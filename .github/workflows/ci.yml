name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 1"  # for the job `weekly`, and to notice a new release of torch

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # The SLURM tests need root and the emulated GPU a large download, so only the job `weekly` runs them.
        # The tests marked external_data skip in every job; CONTRIBUTING.md describes their data.
        target:
          - lint
          - test
          - test-slow TESTS=tests/end_to_end  # about half of the slow tests' time
          - test-slow TESTS=--ignore=tests/end_to_end
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Install the CPU build of PyTorch
        run: |
          python -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt --index-url https://download.pytorch.org/whl/cpu torch
      - run: make ${{ matrix.target }}

  weekly:
    name: make ${{ matrix.target }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:  # root on Debian, so that the SLURM tests run too
      image: debian:12
      options: --init --privileged
    env:
      LANG: C.UTF-8
      REQUIRE_SLURM: "1"
      REQUIRE_HUB: "1"
    strategy:
      fail-fast: false
      matrix:
        # `test` is here too, because some fast tests need root to mount a file system.
        target: [test, null-device test-slow, null-device test-release, test-pairs]
    steps:
      - run: apt-get update && apt-get install --yes ca-certificates g++ git make procps
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/packages
      - name: Install the CPU build of PyTorch
        run: |
          python3 -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt --index-url https://download.pytorch.org/whl/cpu torch
      - run: make ${{ matrix.target }} WORKERS=4 SEED=${{ github.run_number }}
      - name: Test ProcessGroupNCCL, which runs use before torch 2.16
        if: contains(matrix.target, 'test-release')
        run: |
          printf 'torch==2.14.1\ntriton==3.8.0\n' > tests/emulated_gpu/library/requirements.txt
          make null-device
          .venv/bin/python -m pytest -m emulated_gpu tests/emulated_gpu/test_process_groups.py \
              tests/end_to_end/training/test_rank_hangs.py

  oldest:
    name: make test with the oldest torch and libraries
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      # heavyball declares a newer NumPy than the oldest, and than the oldest SciPy accepts. Both are downgraded last.
      - name: Install the lower bounds of pyproject.toml, with the CPU build of PyTorch
        run: |
          python scripts/pin_lowest_versions.py > "$RUNNER_TEMP/lowest.txt"
          grep -vE '^(numpy|scipy)==' "$RUNNER_TEMP/lowest.txt" > constraints.txt
          python -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt --index-url https://download.pytorch.org/whl/cpu torch
          make setup
          .venv/bin/pip install -c "$RUNNER_TEMP/lowest.txt" -e .
      - run: make test

  newest:
    name: make test with the newest torch
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      # make installs with constraints.txt, whose pin would replace this version.
      - name: Install the CPU build of PyTorch and pin it
        run: |
          python -m venv .venv
          .venv/bin/pip install --no-deps --index-url https://download.pytorch.org/whl/cpu torch
          sed -i '/^torch==/d' constraints.txt
          .venv/bin/pip list --format=freeze | grep '^torch==' >> constraints.txt
      - run: make test

  system:
    name: make test on ${{ matrix.name }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # docs/troubleshooting.md calls both systems untested. Change that once their jobs have passed.
        include:
          - name: macOS
            runner: macos-latest
          - name: Linux on Arm
            runner: ubuntu-24.04-arm
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Install the CPU build of PyTorch
        run: |
          python -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt --index-url https://download.pytorch.org/whl/cpu torch
      - run: make test
