# shellcheck shell=bash
# Plans and performs installations. Set `me` to the message prefix, then source this file from the repository root.
#
# The want_* functions only add to a plan. install_wanted prints the plan and then carries it out, unless
# FLAREDB_NO_INSTALL=1. A failed installation is reported but is not an error: the caller checks for the tool afterwards.
#
#   want_apt PACKAGE...                       installs Debian packages; needs root
#   want_unpacked PACKAGE PROGRAM             extracts a program from a Debian package, for packages that run a server
#   want_conda PACKAGE=VERSION PROGRAM...     links programs from conda-forge; PROGRAM=NAME links one under another name
#   want_pypi NAME PACKAGE==VERSION...        makes NAME a Python that can import the packages
#   want_npm NAME PACKAGE@VERSION...          makes NAME a Node.js that can require the packages
#   want_crate PROGRAM VERSION                builds a program from crates.io
#
# Only want_apt changes the system. The others write to the tools directory (scripts/tools.sh), where each set of versions
# has its own directory. apt, cargo, micromamba, pip and npm all verify the checksums of their downloads.
#
# scripts/locks/NAME.* pins the indirect dependencies from PyPI and npm. A missing lock file is written by the next
# installation, so delete it when you change the packages, and commit the new one.

# shellcheck source=scripts/tools.sh
. scripts/tools.sh

# ---- the plan ----------------------------------------------------------------------------------

plan_lines=() plan_commands=() plan_unavailable=()
# The exit status, once a signal has arrived.
interrupted=

exit_if_interrupted() { [[ -z $interrupted ]] || exit "$interrupted"; }

may_install() { [[ ${FLAREDB_NO_INSTALL:-0} == 0 ]]; }

# want DESCRIPTION COMMAND...
want() {
  local line
  for line in "${plan_lines[@]}"; do [[ $line != "$1" ]] || return 0; done
  plan_lines+=("$1")
  plan_commands+=("$(printf '%q ' "${@:2}")")
}

install_wanted() {
  local i line
  for line in "${plan_unavailable[@]}"; do echo "$me: missing: $line"; done
  if ((${#plan_lines[@]})); then
    if may_install; then echo "$me: will install:"; else echo "$me: would install, but FLAREDB_NO_INSTALL is set:"; fi
    for line in "${plan_lines[@]}"; do echo "$me:   $line"; done
  fi
  if may_install; then
    # A signal ends the script after the current step. Steps use `timeout --foreground`, so that Ctrl-C reaches them too.
    trap interrupted=130 INT
    trap interrupted=143 TERM
    for i in "${!plan_lines[@]}"; do
      eval "${plan_commands[i]}" </dev/null || echo "$me: could not install ${plan_lines[i]}"
      exit_if_interrupted
    done
    trap - INT TERM
  fi
  plan_lines=() plan_commands=() plan_unavailable=()
}

# ---- Debian packages ---------------------------------------------------------------------------

can_apt() { [[ $(id -u) -eq 0 ]] && have apt-get; }

want_apt() {
  local package
  for package; do
    if can_apt; then
      want "$package and its dependencies, with apt" with_fresh_lists apt_install "$package"
    else
      plan_unavailable+=("$package (as root on Debian: apt-get install --no-install-recommends $package)")
    fi
  done
}

want_unpacked() {
  if have "$2"; then
    return
  elif have apt-get && have dpkg-deb; then
    want "$2 from Debian's $1, in $tools" with_fresh_lists apt_unpack "$1" "$2"
  else
    plan_unavailable+=("$2 (Debian: $1)")
  fi
}

# with_fresh_lists COMMAND...: retries after refreshing apt's package lists, which may be stale or absent
with_fresh_lists() {
  "$@" 2>/dev/null && return
  exit_if_interrupted
  echo "$me: apt-get update"
  timeout --foreground 120s apt-get update -qq >/dev/null 2>&1 || true
  exit_if_interrupted
  "$@"
}

apt_install() {
  local apt=(apt-get -o DPkg::Lock::Timeout=120 install -y --no-install-recommends --no-upgrade --no-remove) added log status=0
  # An upgraded dependency has its old version in brackets, and is not matched.
  added=$("${apt[@]}" --simulate "$1" | sed -n 's/^Inst \([^ ]*\) (.*/\1/p') || return 1
  # These variables stop systemd, SysV init and needrestart from starting or restarting services.
  # Without --foreground, Ctrl-C does not reach apt, so dpkg finishes and the new units are disabled.
  log=$(SYSTEMD_OFFLINE=1 RUNLEVEL=1 NEEDRESTART_SUSPEND=1 DEBIAN_FRONTEND=noninteractive timeout 600s "${apt[@]}" -qq "$1" 2>&1) \
    || status=$?
  disable_units "$added"
  if ((status)); then tail -n 15 <<<"$log" >&2; elif [[ -n $added ]]; then echo "$me: apt installed: ${added//$'\n'/ }"; fi
  return "$status"
}

# disable_units PACKAGES: Debian enables the units of a new package, which would start them at the next boot
disable_units() {
  local unit
  [[ -n $1 ]] && have systemctl || return 0
  for unit in $(xargs dpkg-query --listfiles <<<"$1" 2>/dev/null \
    | sed -nE 's,^(/usr)?/lib/systemd/system/([^/@]+\.(service|socket|timer|path))$,\2,p'); do
    [[ $(systemctl is-enabled "$unit" 2>/dev/null) != enabled ]] || systemctl disable --quiet "$unit" \
      || echo "$me: could not disable $unit"
  done
}

apt_unpack() (
  mkdir -p "$tools/bin" && scratch=$(mktemp -d "$tools/.unpacking.XXXXXX") || exit 1
  trap 'rm -rf "$scratch"' EXIT
  cd "$scratch" && timeout --foreground 120s apt-get download -qq "$1" >/dev/null && dpkg-deb -x ./*.deb files \
    && mv "files/usr/bin/$2" "$tools/bin/"
)

# ---- crates.io, conda-forge, PyPI and npm ------------------------------------------------------

want_crate() {
  local dir=$tools/$1-$2 found
  found=$(command -v "$1") || found=
  [[ -n $found && ($found != "$tools"/* || $found -ef $dir/bin/$1) ]] || want "$1 $2 from crates.io, in $tools" crate_install "$dir" "$@"
}

crate_install() {
  once "$1" timeout --foreground 900s cargo install --quiet --locked --debug --root "$1" "$2@$3" && ln -sf "$1/bin/$2" "$tools/bin/$2"
}

want_conda() {
  local dir=$tools/${1/=/-} program found programs=()
  for program in "${@:2}"; do
    found=$(command -v "${program#*=}") || found=
    # A link to another version counts as missing.
    [[ -n $found && ($found != "$tools"/* || $found -ef $dir/bin/${program%=*}) ]] || programs+=("$program")
  done
  if ((${#programs[@]} == 0)); then
    return
  elif have micromamba; then
    want "$1 from conda-forge, in $tools" conda_install "$dir" "$1" "${programs[@]}"
  else
    plan_unavailable+=("$1 (needs micromamba)")
  fi
}

conda_install() {
  local program
  once "$1" timeout --foreground 300s micromamba create --quiet --yes --prefix "$1" --override-channels --channel conda-forge "$2" || return 1
  for program in "${@:3}"; do
    [[ -x $1/bin/${program%=*} ]] && ln -sf "$1/bin/${program%=*}" "$tools/bin/${program#*=}" || return 1
  done
}

want_pypi() {
  ! is_current "$@" || return 0
  python3 -c 'import ensurepip' 2>/dev/null || want_apt python3-venv
  want "${*:2} from PyPI, in $tools" pypi_install "$@"
}

pypi_install() {
  local dir
  dir=$(environment_dir "$@")
  once "$dir" create_venv "$dir" "scripts/locks/$1.txt" "${@:2}" && launcher "$1" "$dir/bin/python" && ln -sfn "$dir" "$tools/$1"
}

# create_venv DIRECTORY LOCK PACKAGE...
create_venv() {
  local pip=("$1/bin/python" -m pip --disable-pip-version-check --no-input) constraints=()
  [[ ! -e $2 ]] || constraints=(--constraint "$2")
  python3 -m venv "$1" \
    && PIP_USER=0 timeout --foreground 300s "${pip[@]}" install --quiet --only-binary :all: "${constraints[@]}" "${@:3}" \
    && { [[ -e $2 ]] || "${pip[@]}" freeze >"$2"; }
}

want_npm() {
  ! is_current "$@" || return 0
  want_conda nodejs=26.10.0 node npm
  want "${*:2} from npm, in $tools" npm_install "$@"
}

npm_install() {
  local dir
  dir=$(environment_dir "$@")
  node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' \
    && once "$dir" create_node_modules "$dir" "scripts/locks/$1.json" "${@:2}" \
    && launcher "$1" env "NODE_PATH=$dir/node_modules" node && ln -sfn "$dir" "$tools/$1"
}

# create_node_modules DIRECTORY LOCK PACKAGE...
create_node_modules() {
  local npm=(timeout --foreground 300s npm --prefix "$1" --loglevel error --no-audit --no-fund --ignore-scripts) package dependencies=
  for package in "${@:3}"; do dependencies+="${dependencies:+, }\"${package%@*}\": \"${package##*@}\""; done
  mkdir -p "$1" && printf '{ "name": "tools", "dependencies": { %s } }\n' "$dependencies" >"$1/package.json" || return 1
  if [[ -e $2 ]]; then
    cp "$2" "$1/package-lock.json" && "${npm[@]}" ci
  else
    "${npm[@]}" install --omit-lockfile-registry-resolved && cp "$1/package-lock.json" "$2"
  fi
}

# Prints the dependencies of the Node example as NAME@VERSION.
node_example_packages() { grep -oE '"[^"]+": "[0-9][^"]*"' examples/node/package.json | sed 's/": "/@/; s/"//g'; }

# environment_dir NAME PACKAGE...
environment_dir() { echo "$tools/$1-$({ echo "${*:2}" && cat "scripts/locks/$1".* 2>/dev/null; } | cksum | cut -d' ' -f1)"; }

# is_current NAME PACKAGE...: whether the link $tools/NAME leads to an environment with these versions
is_current() { [[ $tools/$1 -ef $(environment_dir "$@") ]]; }

# once DIRECTORY COMMAND...: runs the command that fills the directory, unless it has succeeded before
once() (
  mkdir -p "$tools/bin" && exec 8>"$1.lock" || exit 1
  ! command -v flock >/dev/null || flock 8
  [[ -e $1/.complete ]] || { rm -rf "$1" && "${@:2}" && touch "$1/.complete"; }
)

# launcher NAME WORD...: writes a tool that runs these words, followed by its own arguments
launcher() {
  local draft=$tools/bin/.$1.$$
  printf '#!/usr/bin/env bash\nexec %s"$@"\n' "$(printf '%q ' "${@:2}")" >"$draft" && chmod 755 "$draft" && mv "$draft" "$tools/bin/$1"
}
