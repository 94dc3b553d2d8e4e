# shellcheck shell=bash
# Builds earlier releases from git history. Source it in the repository's root.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

commit_of() {
  case $1 in
    0.1.0) echo 98b70f5f1c282b4ae094b77d12c99fd1a80a0707 ;;
    0.2.0) echo fb313a8fb54b115b350f8fb854ce4e443444ecff ;;
    0.3.0) echo 5705a0c11776f3941702edb319520d9685eb37ef ;;
    0.4.0) echo d4d1890f27b2e44a3b7fe5eef4436aa7f239a682 ;;
    0.5.0) echo d355e74e9c2301163640d1811bc2156347de2510 ;;
  esac
}

# build_release COMMIT DIRECTORY PROFILE: builds its programs in the profile `dev` or `release`, in which this tree must be built already.
build_release() {
  local work=$target/released programs=(flaredb rdb-server) out=${3/#dev/debug} packages=(--workspace)
  # The packages decide the features of the dependencies. These are the Makefile's.
  [[ $3 == dev ]] || packages=(-p rdb-server -p rdb-cli -p rdb-bench)
  rm -rf "$work"
  mkdir -p "$2" "$work/source" "$work/target/$out"
  git archive "$1" | tar -x --touch -C "$work/source"
  # In a shared target directory cargo would confuse the crates of the two trees, so copy the compiled dependencies.
  tar -C "$target/$out" --format=posix --exclude='build/rdb-*' -c build | tar -x -C "$work/target/$out"
  # Reusing them requires the same versions, where the release allows them, the same profiles (the last part of Cargo.toml)
  # and this directory's cargo configuration. A release pins the libraries that decide its formats.
  cp Cargo.lock "$work/source/"
  sed -i '/^\[profile\./,$d' "$work/source/Cargo.toml"
  sed -n '/^\[profile\./,$p' Cargo.toml >>"$work/source/Cargo.toml"
  RDB_COMMIT=${1:0:12} CARGO_INCREMENTAL=0 cargo build --manifest-path "$work/source/Cargo.toml" --target-dir "$work/target" \
    --profile "$3" "${packages[@]}" "${programs[@]/#/--bin=}"
  # Clones share the cache, which may be on another file system, so each program appears by a rename.
  local program
  for program in "${programs[@]}"; do
    mv "$work/target/$out/$program" "$2/$program.$$"
    mv "$2/$program.$$" "$2/$program"
  done
  rm -rf "$work"
}
