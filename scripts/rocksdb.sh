#!/usr/bin/env bash
# Compiles RocksDB from the librocksdb-sys sources, caches it, and prints the directory of librocksdb.a. scripts/setup.sh
# passes that directory to cargo, so all profiles and clones share one library.
#
#   scripts/rocksdb.sh [--if-there]     --if-there: only look in the cache
#
# This is a unity build, which RocksDB supports (`make unity.cc`). It takes a fifth of the usual time, most of which goes to
# parsing the same headers for 340 files. The flags follow the crate's build script for 64-bit Linux. clang is preferred
# because it compiles a fifth faster. On other platforms, or on failure, the script exits with 1 and cargo compiles RocksDB.
#
#   FLAREDB_ROCKSDB_DIR     the cache; default ~/.cache/flaredb/rocksdb
#   FLAREDB_ROCKSDB=crate   always let cargo compile RocksDB
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

say() { printf 'setup: %s\n' "$*" >&2; }
leave() {
  say "falling back to cargo's slower RocksDB build: $*"
  exit 1
}

[[ ${FLAREDB_ROCKSDB:-} != crate ]] || exit 1
machine=$(uname -sm)
# These enable hardware checksums, as .cargo/config.toml does for cargo's build.
case $machine in
  "Linux x86_64") arch="-march=x86-64-v2 -mpclmul" ;;
  "Linux aarch64") arch="-march=armv8-a+crc+aes+crypto" ;;
  *) exit 1 ;;
esac
flags="-std=c++20 -O2 -fPIC -ffunction-sections -fdata-sections -w $arch -include cstdint
  -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX
  -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT
  -DROCKSDB_RANGESYNC_PRESENT"
# The idle part holds features that a store does not use (transactions, backups, tools, other formats) and option parsing.
# It is not optimized, because that would take half of the build time.
idle='^(utilities|trace_replay|tools|test_util|options|db/blob|table/(plain|cuckoo|adaptive|external|persistent|sst_file)'
idle+='|cache/(charged|compressed|secondary|tiered)|env/(env_chroot|env_encryption|file_system_tracer|fs_remap|mock_env)'
idle+='|memory/(jemalloc|memkind)|memtable/(hash|vector|wbwi)|monitoring/(in_memory|persistent)|port/stack_trace'
idle+='|db/db_impl/(compacted|db_impl_(secondary|follower|experimental|debug))'
idle+='|db/compaction/(compaction_picker_(fifo|universal)|compaction_service|sst_partitioner)'
idle+='|db/(attribute_group|coalescing|db_filesnapshot|db_info|event_helpers|experimental|external_sst|forward)'
idle+='|db/(import|internal_stats|malloc_stats|manifest_ops|multi_scan|repair|transaction_log|version_util))'
# The code that opens a database, replays its log and deletes files is an optimized part of its own.
opening='^db/(db_impl/db_impl_(open|readonly)|convenience)'
readonly idle opening

locked() { awk -v name="\"$1\"" '$1 == "name" { this = $3 == name } this && $1 == "version" { gsub(/"/, "", $3); print $3 }' Cargo.lock; }
version=$(locked librocksdb-sys)
kept=${FLAREDB_ROCKSDB_DIR:-${XDG_CACHE_HOME:-${HOME:-$PWD/.local}/.cache}/flaredb/rocksdb}
# Accept a cached library from any of the compilers.
wanted=()
for cxx in ${CXX:-clang++ c++}; do
  if key=$("$cxx" --version 2>/dev/null) \
    && "$cxx" -std=c++20 -fsyntax-only -x c++ - <<<$'#include <compare>\n#include <string>' 2>/dev/null; then
    key=$(printf '%s\n' "$version" "$flags" "$idle" "$(head -n 1 <<<"$key")" | cksum | cut -d' ' -f1)
    dir=$kept/$version-$key
    if [[ -e $dir/librocksdb.a ]]; then
      printf '%s\n' "$dir"
      exit 0
    fi
    # Skip a compiler that failed in the last day. Only a lack of memory or disk space is worth a retry.
    [[ -n $(find "$dir.failed" -mtime -1 2>/dev/null) ]] || wanted+=("$cxx $dir")
  fi
done
((${#wanted[@]})) && [[ ${1:-} != --if-there ]] || exit 1

# cargo metadata downloads missing crates and reports where their sources are.
crates=$(cargo metadata --locked --format-version 1 --filter-platform "$(rustc -vV | sed -n 's/^host: //p')" </dev/null) \
  || leave "cargo could not fetch its source"
source_of() { grep -o "\"manifest_path\":\"[^\"]*/$1-[^\"/]*/Cargo.toml\"" <<<"$crates" | head -n 1 | sed 's/.*:"//; s|/Cargo.toml"||'; }
rocksdb=$(source_of librocksdb-sys)
lz4=$(source_of lz4-sys)
[[ -f $rocksdb/rocksdb_lib_sources.txt && -f $lz4/liblz4/lib/lz4.h ]] || leave "its source is not where it was expected"

say "compiling RocksDB ${version#*+} (once; three to five minutes on two cores)"
mkdir -p "$kept"
work=$(mktemp -d "$kept/.building.XXXXXX")
trap 'rm -rf "$work"' EXIT
# Each compiler takes up to 2 GiB.
jobs=$(awk -v cores="$(nproc)" '/^MemAvailable:/ { fit = int($2 / 2097152) }
  END { print fit < 1 ? 1 : fit < cores ? fit : cores }' /proc/meminfo)
# There are three parts for each job, so that the jobs finish together. Parts have a minimum size, because small ones gain
# little from a unity build.
included() { sed '/^$/d; s|.*|#include "&"|'; }
grep -E "$idle" "$rocksdb/rocksdb_lib_sources.txt" | included >"$work/part-idle.cc"
grep -E "$opening" "$rocksdb/rocksdb_lib_sources.txt" | included >"$work/part99.cc"
{
  grep -Ev "$idle|$opening|^util/build_version.cc$" "$rocksdb/rocksdb_lib_sources.txt"
  echo ../build_version.cc # the crate's own
} | included >"$work/busy"
lines=$(($(wc -l <"$work/busy") / (3 * jobs - 1) + 1))
((lines >= 29)) || lines=29
((lines <= 58)) || lines=58
split --lines="$lines" --numeric-suffixes --additional-suffix=.cc "$work/busy" "$work/part"
export cxx flags rocksdb lz4
compiled=
for one in "${wanted[@]}"; do
  read -r cxx dir <<<"$one"
  # shellcheck disable=SC2016 # the inner shell expands these
  if printf '%s\n' "$work"/part*.cc | xargs -P "$jobs" -I{} sh -c \
    'case $1 in *-idle.cc) flags="$flags -O0" ;; esac
    "$cxx" $flags -I"$rocksdb/rocksdb/include" -I"$rocksdb/rocksdb" -I"$rocksdb" -I"$lz4/liblz4/lib" -c "$1" -o "$1.o"' sh {} \
    >"$work/log" 2>&1; then
    compiled=1
    break
  fi
  grep -m 5 -i 'error' "$work/log" >&2 || tail -n 5 "$work/log" >&2
  touch "$dir.failed"
  say "$cxx failed (it is retried after a day; remove $dir.failed to retry now)"
done
[[ -n $compiled ]] || leave "every compiler failed"
# The linker takes the first copy of a function that several parts define, so the unoptimized part goes last.
ar crs "$work/librocksdb.a" "$work"/part[0-9]*.o "$work"/part-idle.cc.o || leave "ar failed"
rm -f "$work"/part* "$work/busy" "$work/log"
# The rename is atomic, so a partial library is never used. It fails harmlessly if a concurrent run finished first.
mv -T "$work" "$dir" 2>/dev/null || [[ -e $dir/librocksdb.a ]] || leave "$dir cannot be written"
printf '%s\n' "$dir"
