#!/usr/bin/env bash
# Runs the static checks (`make verify`). Modifies no files, including Cargo.lock. With --quick, stops after clippy.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

me=verify
# shellcheck source=scripts/tools.sh
. scripts/tools.sh

step() { printf '\nverify: %s\n' "$*"; }

step formatting
cargo fmt --all --check

step vocabulary
scripts/check-vocabulary.sh

step clippy
cargo clippy --workspace --all-targets --locked -- -D warnings

[[ ${1:-} != --quick ]] || exit 0

step "shell scripts"
if have shellcheck; then
  shellcheck --external-sources --severity=warning .ci/run scripts/*.sh deploy/container/{flaredb-secrets,redis-server,*.sh} deploy/debian/{preinst,postinst,postrm,prerm} \
    deploy/helm/flaredb/files/*.sh
else
  skipped "the shell scripts were not checked" "shellcheck is not installed"
fi

step "workflows (actionlint)"
if have actionlint; then
  actionlint .github/workflows/*.yml
else
  skipped "the GitHub workflows were not checked" "actionlint is not installed (scripts/verify-setup.sh)"
fi

step version
scripts/check-version.sh
scripts/test-check-version.sh

step "set-up scripts"
scripts/check-setup.sh

step "Python (ruff, mypy)"
if have python-lint; then
  python=(--no-cache --config .config/ruff.toml examples testing/bench testing/e2e/tests/redis_clients scripts/test-chart scripts/*.py)
  python-lint -m ruff check "${python[@]}"
  python-lint -m ruff format --check "${python[@]}"
  python-lint -m mypy --strict --cache-dir "${CARGO_TARGET_DIR:-target}/mypy-cache" examples/python testing/bench/*.py scripts/test-chart scripts/check-links.py
else
  skipped "the Python programs were not checked" "Ruff and mypy are not installed (scripts/verify-setup.sh)"
fi

step "JavaScript (eslint, tsc)"
modules=$tools/node-lint/node_modules
if have node && [[ -d $modules ]]; then
  NODE_PATH=$modules "$modules/.bin/eslint" --config .config/eslint.config.cjs --max-warnings 0 \
    examples/node/*.js testing/e2e/tests/{redis_clients,console}/*.js rdb-server/console testing/bench/*.js
  "$modules/.bin/tsc" --project rdb-server/console
  # tsc ignores NODE_PATH, so it checks a copy that has node_modules beside it.
  (
    copy=$(mktemp -d)
    trap 'rm -rf "$copy"' EXIT
    cp examples/node/*.js examples/node/package.json "$copy/"
    ln -s "$modules" "$copy/node_modules"
    cd "$copy"
    node_modules/.bin/tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --module nodenext --target esnext --types node ./*.js
  )
else
  skipped "the JavaScript programs were not checked" "ESLint and TypeScript are not installed (scripts/verify-setup.sh)"
fi

step "Lua (luacheck)"
if have luacheck; then
  # The sandbox exists to set globals and replace library functions.
  luacheck --std lua51 --no-max-line-length --globals redis server bit cjson cmsgpack struct math string table -- internal/redis/src/script
  luacheck --std lua51 --no-max-line-length --read-globals ARGV cjson cmsgpack struct -- testing/properties/src
else
  skipped "the Lua sandbox was not linted" "luacheck is not installed"
fi

step "C++ (clang-tidy)"
if have clang-tidy && [[ $OSTYPE == linux* ]]; then
  crate=$(cargo metadata --locked --format-version 1 | grep -o '"[^"]*/librocksdb-sys-[^"/]*/Cargo.toml"' | tr -d '"')
  clang-tidy --quiet --checks='bugprone-*,performance-*,-bugprone-easily-swappable-parameters' --warnings-as-errors='*' \
    rdb-storage/src/rocks/page_cache.cc -- -std=c++20 -DNDEBUG -isystem "$(dirname "$crate")/rocksdb/include"
else
  skipped "the C++ source was not linted" "it needs Linux and clang-tidy (scripts/verify-setup.sh)"
fi

step "links in the documentation"
if have python3; then python3 scripts/check-links.py; else skipped "the links in the manual were not checked" "python3 is not installed"; fi
# Using clippy as the wrapper reuses its results. Otherwise cargo would check our crates again.
clippy=$(rustc --print sysroot)/bin/clippy-driver
[[ ! -x $clippy ]] || export RUSTC_WORKSPACE_WRAPPER=$clippy CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__
cargo doc --workspace --no-deps --document-private-items --locked --quiet
unset RUSTC_WORKSPACE_WRAPPER CLIPPY_ARGS

step "alert rules (promtool)"
scripts/check-deploy.sh

step "dependencies (deny.toml)"
if ! cargo deny --version >/dev/null 2>&1; then
  skipped "licences, sources and advisories of dependencies were not checked" "cargo-deny is not installed (cargo install --locked cargo-deny)"
else
  cargo deny --locked check --hide-inclusion-graph bans licenses sources
  # The advisory database comes from the network. Being offline is not a failure.
  if cargo deny --locked fetch db >/dev/null 2>&1; then
    cargo deny --locked check --disable-fetch advisories
  else
    skipped "dependencies were not checked for known vulnerabilities" "the database of advisories could not be fetched"
  fi
fi

step "all passed"
