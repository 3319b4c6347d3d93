#!/bin/sh
# Leave a .venv that has pip and a supported Python, for the Makefile. The arguments are the interpreter's command.
# An environment with installed packages is never deleted.
set -eu
venv_python=.venv/bin/python
version=3.15
supported="Python $version or newer"

fail() {
    echo "$*" >&2
    exit 1
}

is_supported() {
    "$@" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null
}

describe() {
    "$@" -c 'import sys; print("Python %d.%d" % sys.version_info[:2])' 2>/dev/null || echo "a Python that does not start"
}

has_packages() {
    find .venv/ -maxdepth 5 -name '*.dist-info' 2>/dev/null | grep -qvE '/(pip|setuptools|wheel)-[^/]*$'
}

require_ensurepip() {
    "$@" -c 'import ensurepip, venv' 2>/dev/null && return
    package=$("$@" -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])')
    fail "$*: cannot set up .venv without the module ensurepip. On Debian, Ubuntu and Colab, run" \
        "\`apt install $package\` as root, and repeat the command."
}

if is_supported $venv_python; then
    if $venv_python -m pip --version >/dev/null 2>&1; then
        exit 0
    fi
    # uv creates environments without pip. A failed `python -m venv` has no activation script either.
    if has_packages || [ -e .venv/bin/activate ]; then
        require_ensurepip $venv_python
        exec $venv_python -m ensurepip --default-pip
    fi
elif [ -e $venv_python ] && has_packages; then
    # It may work for other purposes, or after a `module load`.
    fail ".venv has $(describe $venv_python), but make needs $supported. It has installed packages, so it is kept." \
        "Move it away or run \`make clean\`, and repeat the command with such a Python, as in PYTHON=python$version."
fi

is_supported "$@" || fail "PYTHON=$*: expected $supported, but found $(describe "$@"). Install it," \
    "and add PYTHON=python$version to the command."
require_ensurepip "$@"

if has_packages; then  # its interpreter is missing here, but may exist in a container or on another machine
    kept=.venv.old-$(date +%Y%m%d-%H%M%S)
    mv .venv "$kept"
    echo "The interpreter of .venv no longer exists. Moved that environment to $kept." >&2
fi
rm -rf .venv
"$@" -m venv .venv
