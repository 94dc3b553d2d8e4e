#!/usr/bin/env bash
# Tests the set-up scripts (`make verify`). They run in a copy of the repository, with a temporary home directory and with
# fake package managers that log their calls, so nothing is installed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/{bin,home,repo/.cargo}
cp -r --parents Makefile Cargo.toml scripts examples/python/requirements.txt examples/node/package.json \
  testing/e2e/tests/redis_clients/requirements.txt "$work/repo"
for program in bash sh env make cat chmod cksum cp cut dirname grep ln mkdir mktemp mv rm sed sort tail timeout touch xargs; do
  ln -s "$(type -P "$program")" "$work/bin/"
done

cat >"$work/fake" <<'END'
#!/usr/bin/env bash
name=${0##*/}
log() { echo "CALL $name $*" >>"$HOME/../log"; }
program() { mkdir -p "${1%/*}" && cp "$HOME/../fake" "$1"; }
case "$name $*" in
  'id -u') echo "${FAKE_UID:-0}" ;;
  'uname '*) echo Linux x86_64 ;;
  'cargo --version') echo 'cargo 99.0.0' ;;
  'rocksdb.sh --if-there') [[ -e $HOME/.cache/flaredb/rocksdb ]] && echo "$HOME/.cache/flaredb/rocksdb" ;;
  'rocksdb.sh ') log && mkdir -p "$HOME/.cache/flaredb/rocksdb" ;;
  'apt-get '*--simulate*) printf 'Inst %s (1)\nInst upgraded [1] (2)\n' "${!#}" ;;
  'apt-get download '*) log "$@" && touch package.deb ;;
  'apt-get '*' jq') [[ -z ${FAKE_TERMINATE:-} ]] || kill -TERM "$FAKE_TERMINATE" ;&
  'apt-get '*) log "offline=${SYSTEMD_OFFLINE:-} $*" && [[ -z ${FAKE_FAILURE:-} ]] ;;
  'dpkg-deb '*) for file in age age-keygen etcd promtool prometheus-redis-exporter; do program "$3/usr/bin/$file"; done ;;
  'dpkg-query '*) printf '/lib/systemd/system/%s.service\n' "${@:2}" ;;
  'systemctl is-enabled '*) echo enabled ;;
  'micromamba '*)
    log "$@"
    for file in actionlint cargo-{deny,nextest} weed grpcurl python valkey-{server,cli,benchmark} redis-{cli,benchmark}; do program "$5/bin/$file"; done ;;
  'python3 -m venv '*) program "$3/bin/python" ;;
  'python3 -m pip install '*) log "$@" && program "${*: -2:1}/clang/native/libclang.so" ;;
  'python3 '* | 'node '* | 'cc '* | 'c++ '*) [[ $* != *-fsyntax-only* ]] || cat >/dev/null ;;
  *) log "$@" ;;
esac
END
chmod +x "$work/fake"
for program in apt-get c++ cargo cc dpkg-deb dpkg-query id micromamba node npm python3 systemctl uname; do
  ln -s "$work/fake" "$work/bin/$program"
done
ln -sf "$work/fake" "$work/repo/scripts/rocksdb.sh"
ln -sf "$work/fake" "$work/repo/scripts/test.sh"

# run [VARIABLE=VALUE...] COMMAND...: writes the output and the calls to one log, in order
run() {
  : >"$work/log"
  (cd "$work/repo" && env -i HOME="$work/home" PATH="$work/bin" FLAREDB_LIBCLANG=pypi BINDGEN_EXTRA_CLANG_ARGS=-I. "$@") \
    </dev/null >>"$work/log" 2>&1
}
fail() {
  cat "$work/log" >&2
  echo "check-setup: FAILED: $*" >&2
  exit 1
}
expect() { grep -qE -e "$1" "$work/log" || fail "no line matches: $1"; }
reject() { ! grep -qE -e "$1" "$work/log" || fail "a line matches: $1"; }
# Every downloaded package must appear in the output before the first call.
expect_announced() {
  local plan package
  plan=$(sed '/^CALL /,$d' "$work/log")
  for package in $(sed -nE 's/^CALL (apt-get|micromamba|python3?) .* //p' "$work/log"); do
    [[ $plan == *"$package"* ]] || fail "$package was not announced first"
  done
}

# FLAREDB_NO_INSTALL only reports.
for script in test-setup verify-setup chaos-setup; do
  run FLAREDB_NO_INSTALL=1 "scripts/$script.sh" || fail "$script failed"
  expect 'would install'
  reject '^CALL '
done
! run FLAREDB_NO_INSTALL=1 make demo || fail "the demo ran without libclang"
expect 'libclang==[0-9.]+ from PyPI'
reject '^CALL '
[[ -z $(ls -A "$work/home") ]] || fail "FLAREDB_NO_INSTALL wrote to the home directory"

# One plan covers the build and the tests. Downloads are pinned.
run make test || fail "make test failed"
expect_announced
expect '^CALL rocksdb.sh'
expect '^CALL test.sh'
expect '^CALL python3 .* libclang==[0-9.]+$'
expect '^CALL micromamba .* --override-channels --channel conda-forge valkey-server=[0-9.]+$'
reject '^CALL micromamba .* [^=]*$'
expect '^CALL python .* --constraint scripts/locks/python-redis.txt redis==[0-9]'
expect '^CALL npm .* --ignore-scripts ci$'
reject '^CALL (npm .* install|python .* freeze|cargo install)'

# apt starts no service. New units are disabled, and those of upgraded packages are left alone.
expect '^CALL apt-get offline=1 .* jq$'
reject '^CALL apt-get offline= '
expect '^CALL systemctl disable --quiet jq.service$'
reject 'upgraded'

# Nothing is downloaded twice.
run scripts/test-setup.sh || fail "the second run failed"
reject '^CALL (micromamba|python|npm|rocksdb)'

# Packages that run a server are only unpacked.
rm "$work/home/.cache/flaredb/tools/bin/promtool"
for pair in chaos-setup:etcd-server verify-setup:prometheus; do
  run "scripts/${pair%:*}.sh" || fail "${pair%:*} failed"
  expect_announced
  expect "^CALL apt-get download .* ${pair#*:}\$"
  reject "^CALL apt-get .* install .* ${pair#*:}\$|^CALL npm .* install|^CALL python .* freeze"
done

# An optional tool that cannot be installed is reported, and is not an error.
run FAKE_FAILURE=1 scripts/test-setup.sh || fail "a failure of apt was fatal"
expect 'could not install jq'
run FAKE_UID=1000 scripts/test-setup.sh || fail "the set-up needs root"
expect 'missing: jq'
reject '^CALL apt-get'

# A signal during an installation ends the set-up, but only after the new units are disabled.
! run bash -c 'FAKE_TERMINATE=$$ exec scripts/test-setup.sh' || fail "the set-up ignored SIGTERM"
expect '^CALL systemctl disable --quiet jq.service$'
reject '^CALL apt-get .* procps$'

# Removing the cache spares other programs' files.
touch "$work/home/.cache/other"
run make clean-cache || fail "make clean-cache failed"
[[ $(ls -A "$work/home/.cache") == other && ! -e $work/repo/.cargo/local.toml ]] || fail "make clean-cache removed the wrong files"

echo "check-setup: all passed"
