name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 1"  # for the job `weekly`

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
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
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
      image: python:3.15-bookworm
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
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/packages
      - name: Install the CPU build of PyTorch
        run: |
          python3 -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt --index-url https://download.pytorch.org/whl/cpu torch
      - run: make ${{ matrix.target }} WORKERS=4 SEED=${{ github.run_number }}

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
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install the CPU build of PyTorch
        run: |
          python -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt --index-url https://download.pytorch.org/whl/cpu torch
      - run: make test
