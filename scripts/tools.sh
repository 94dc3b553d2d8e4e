# shellcheck shell=bash
# Adds the tools fetched by the setup scripts to PATH. Source this file from the repository root.

tools=$(realpath -m "${CARGO_TARGET_DIR:-target}")/tools/bin
# System tools take precedence.
PATH=$PATH:$tools
