#!/usr/bin/env bash
# Installs the tools of `make verify`, which reports the checks that lack one as SKIPPED. See scripts/install.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=verify-setup
# shellcheck source=scripts/toolchain.sh
. scripts/toolchain.sh

# The type checkers read the types of the examples' dependencies.
mapfile -t python_example <examples/python/requirements.txt
mapfile -t node_example < <(node_example_packages)

want_toolchain
have shellcheck || want_apt shellcheck
have clang-tidy || want_apt clang-tidy
have luacheck || want_apt lua-check
want_unpacked prometheus promtool
want_conda cargo-deny=0.19.0 cargo-deny
want_conda actionlint=1.7.12 actionlint
want_pypi python-lint ruff==0.17.8 mypy==2.5.0 "${python_example[@]}"
want_npm node-lint eslint@10.17.0 @eslint/js@10.0.1 globals@17.16.0 typescript@7.1.2 @types/node@26.6.13 "${node_example[@]}"
install_wanted
