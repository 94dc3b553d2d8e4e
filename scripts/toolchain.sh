# shellcheck shell=bash
# Finds the prerequisites of the build, and adds the missing ones to the plan of scripts/install.sh. Set `me` to the message
# prefix, then source this file from the repository root. scripts/setup.sh describes the environment variables.

# shellcheck source=scripts/install.sh
. scripts/install.sh

readonly wheel=libclang==18.1.1 wheel_dir=.local/libclang

# fail WHAT NEXT_STEP...
fail() {
  printf 'setup: error: %s\n' "$1" >&2
  shift
  printf 'setup:   %s\n' "$@" >&2
  exit 1
}

# ---- cargo -------------------------------------------------------------------------------------

# version_at_least HAVE WANT, both like 1.100 or 1.100.1
version_at_least() {
  local -a have want
  local i
  IFS=. read -r -a have <<<"$1"
  IFS=. read -r -a want <<<"$2"
  for i in 0 1 2; do
    if ((10#${have[i]:-0} != 10#${want[i]:-0})); then
      ((10#${have[i]:-0} > 10#${want[i]:-0}))
      return
    fi
  done
}

check_cargo() {
  local wanted found
  wanted=$(sed -n 's/^rust-version *= *"\([0-9.]*\)".*/\1/p' Cargo.toml)
  local next
  next="install Rust $wanted or newer (https://www.rust-lang.org/tools/install), then run this again"
  have cargo || fail "cargo was not found in PATH" "$next"
  found=$(cargo --version 2>&1) || fail "cargo does not run: $found" "$next"
  # "cargo 1.95.0 (f2d3ce0bd 2026-03-21)" or "cargo 1.97.0-nightly (...)"
  if [[ $found =~ ^cargo\ ([0-9]+\.[0-9]+(\.[0-9]+)?) ]]; then
    version_at_least "${BASH_REMATCH[1]}" "$wanted" || fail \
      "cargo ${BASH_REMATCH[1]} is too old: FlareDB needs $wanted or newer" \
      "with rustup: rustup update stable" "else: $next"
  else
    fail "cannot read a version from \`cargo --version\`: $found" "$next"
  fi
}

# ---- C++ compiler ------------------------------------------------------------------------------

# RocksDB needs both a C++20 compiler and a C++20 standard library.
cxx_works() {
  local cxx
  have cc || return 1
  for cxx in ${CXX:-} c++ g++ clang++; do
    have "$cxx" && printf '#include <compare>\n#include <string>\nint main() {}\n' \
      | "$cxx" -std=c++20 -fsyntax-only -x c++ - >/dev/null 2>&1 && return 0
  done
  return 1
}

# ---- libclang ----------------------------------------------------------------------------------

# Prints the file in a directory that bindgen would load. libclang-cpp is a different library.
libclang_in() {
  local file
  for file in "$1"/libclang.so "$1"/libclang-*.so "$1"/libclang.so.* "$1"/libclang-*.so.* \
    "$1"/libclang.dylib; do
    if [[ -e $file && $file != *-cpp.* ]]; then
      printf '%s\n' "$file"
      return 0
    fi
  done
  return 1
}

# Prints the directory of the system's newest libclang.
find_system_libclang() {
  local dir
  while IFS= read -r dir; do
    if [[ -n $dir ]] && libclang_in "$dir" >/dev/null; then
      printf '%s\n' "$dir"
      return 0
    fi
  done < <(
    set +e # a missing program or directory is not an error
    printf '%s\n' /usr/lib/llvm-*/lib | sort -t- -k2,2 -rn
    llvm-config --libdir 2>/dev/null
    printf '%s\n' /usr/lib64/llvm*/lib64 /usr/lib64/llvm*/lib /usr/lib/llvm*/lib | sort -r
    # Debian has a directory for each architecture. Search only this machine's.
    printf '%s\n' "/usr/lib/$(cc -dumpmachine 2>/dev/null)" /usr/lib64 /usr/lib /usr/local/lib \
      /opt/homebrew/opt/llvm/lib /usr/local/opt/llvm/lib /Library/Developer/CommandLineTools/usr/lib
  )
  return 1
}

fetch_libclang_wheel() {
  local pip file
  for pip in "python3 -m pip" pip3 pip ""; do
    if [[ -z $pip ]]; then return 1; fi
    if $pip --version >/dev/null 2>&1; then break; fi
  done
  rm -rf "$wheel_dir" "$wheel_dir.new"
  # PIP_USER conflicts with --target. A wheel for another C library installs but does not load.
  PIP_USER=0 PIP_ROOT_USER_ACTION=ignore $pip install --quiet --disable-pip-version-check --no-deps --only-binary :all: \
    --target "$wheel_dir.new" "$wheel" \
    && file=$(libclang_in "$PWD/$wheel_dir.new/clang/native") \
    && python3 -c 'import ctypes, sys; ctypes.CDLL(sys.argv[1])' "$file" \
    && mv "$wheel_dir.new" "$wheel_dir"
}

# Prints the directory of the libclang that FLAREDB_LIBCLANG selects.
find_libclang() {
  if [[ ${FLAREDB_LIBCLANG:-} != pypi ]] && find_system_libclang; then return; fi
  [[ ${FLAREDB_LIBCLANG:-} != system ]] && libclang_in "$wheel_dir/clang/native" >/dev/null && echo "$PWD/$wheel_dir/clang/native"
}

want_libclang() {
  local from=${FLAREDB_LIBCLANG:-auto}
  case $from in auto | system | pypi) ;; *)
    fail "FLAREDB_LIBCLANG is '$from'" "expected one of: auto, system, pypi" ;;
  esac
  if [[ -n ${LIBCLANG_PATH:-} ]] || find_libclang >/dev/null; then
    return
  elif [[ $from == system ]] || { [[ $from == auto ]] && can_apt; }; then
    want_apt libclang1
  else
    want "$wheel from PyPI, in $wheel_dir" fetch_libclang_wheel
  fi
}

# ---- RocksDB -----------------------------------------------------------------------------------

needs_rocksdb() {
  [[ -z ${ROCKSDB_LIB_DIR:-} && ${FLAREDB_ROCKSDB:-} != crate && $(uname -sm) =~ ^Linux\ (x86_64|aarch64)$ ]] \
    && ! scripts/rocksdb.sh --if-there >/dev/null
}

compile_rocksdb() { scripts/rocksdb.sh >/dev/null; }

# ---- all prerequisites -------------------------------------------------------------------------

want_toolchain() {
  check_cargo
  cxx_works || want_apt build-essential
  want_libclang
  needs_rocksdb || return 0
  # clang installs in seconds, and compiles RocksDB a fifth faster than GCC.
  if [[ -z ${CXX:-} ]] && can_apt && ! have clang++; then want_apt clang; fi
  want "RocksDB, compiled into ${FLAREDB_ROCKSDB_DIR:-${tools%/tools}/rocksdb}" compile_rocksdb
}
