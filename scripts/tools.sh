# shellcheck shell=bash
# Adds the tools fetched by the setup scripts to PATH. Source this file from the repository root.

tools=$(realpath -m "${CARGO_TARGET_DIR:-target}")/tools/bin
# System tools take precedence.
PATH=$PATH:$tools

# The functions below install tools. They fail if they cannot, and the caller reports the check that is then skipped.
# Clones may share the target directory, so nothing there refers to a clone, and each set of versions has its own directory.

# from_conda PACKAGE PROGRAM...: installs a package from conda-forge and links its programs into the tools directory.
# PROGRAM=NAME links a program under another name.
from_conda() {
  local prefix=${tools%/bin}/$1 program
  for program in "${@:2}"; do
    ! command -v "${program#*=}" >/dev/null || continue
    if [[ ! -x $prefix/bin/${program%=*} ]]; then
      command -v micromamba >/dev/null || return 1
      timeout 300s micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1" \
        </dev/null || return 1
    fi
    mkdir -p "$tools" && ln -sf "$prefix/bin/${program%=*}" "$tools/${program#*=}" || return 1
  done
}

# launcher NAME WORD...: writes a tool that runs these words, followed by its own arguments.
launcher() {
  local draft=$tools/.$1.$$
  mkdir -p "$tools" && printf '#!/usr/bin/env bash\nexec %s"$@"\n' "$(printf '%q ' "${@:2}")" >"$draft" \
    && chmod 755 "$draft" && mv "$draft" "$tools/$1"
}

# once NAME FUNCTION PACKAGE...: runs `FUNCTION DIRECTORY PACKAGE...` unless it has succeeded before. Prints the directory.
once() (
  dir=${tools%/bin}/$1-$(cksum <<<"${*:3}" | cut -d' ' -f1)
  mkdir -p "$tools" && exec 8>"$dir.lock" || exit 1
  ! command -v flock >/dev/null || flock 8
  [[ -e $dir/.complete ]] || { rm -rf "$dir" && "$2" "$dir" "${@:3}" </dev/null >&2 && touch "$dir/.complete"; } || exit 1
  echo "$dir"
)

# from_pypi DIRECTORY PACKAGE...: creates a virtual environment. Needs `install` from apt.sh.
from_pypi() {
  python3 -c 'import ensurepip' 2>/dev/null || install python3-venv
  python3 -m venv "$1" \
    && PIP_USER=0 timeout 300s "$1/bin/python" -m pip install --quiet --disable-pip-version-check --only-binary :all: "${@:2}"
}

# from_npm DIRECTORY PACKAGE...: fills DIRECTORY/node_modules.
from_npm() {
  mkdir -p "$1" && timeout 300s npm install --prefix "$1" --loglevel error --no-audit --no-fund --no-package-lock \
    --ignore-scripts "${@:2}"
}

# Finds or installs Node.js with npm. ioredis and ESLint need version 20.
need_node() { from_conda nodejs node npm && node -e 'process.exit(parseInt(process.versions.node) < 20 ? 1 : 0)'; }

# Prints the dependencies of the Node example as NAME@VERSION.
node_example_packages() {
  node -p 'Object.entries(require("./examples/node/package.json").dependencies).map((it) => it.join("@")).join("\n")'
}
