#!/usr/bin/env bash
# Tests the Debian package in a fresh Debian (`make deb-test`): install, start, put, get, reload, upgrade, remove and purge.
#
#   scripts/test-deb.sh [PACKAGE.deb]     by default scripts/deb.sh builds the package
#
# Needs root on Debian or Ubuntu and Linux namespaces; otherwise it reports SKIPPED. It installs mmdebstrap, iproute2 and dpkg-dev
# with apt. The fresh system has the host's release, to match the package's libraries, and is cached for a month.
#
# The first pass runs the unit's ExecStart as its User in a chroot, with a listener on NOTIFY_SOCKET. The second boots the
# system in namespaces and runs the unit under systemd, or reports SKIPPED if the host does not allow that.
set -Eeuo pipefail

say() { printf 'test-deb: %s\n' "$*"; }
ok() { say "ok: $*"; }
fail() {
  say "FAILED: $*" >&2
  exit 1
}
skip() {
  skipped "the package was not tested" "$*"
  exit 0
}

# ---- on the host: prepare the package, Debian and namespaces ---------------------------------------------------

outside() {
  local deb=${1:-} codename arch target base kept root packages=adduser,ca-certificates,procps,man-db,bash-completion,systemd-sysv
  [[ $(id -u) -eq 0 ]] || skip "needs root"
  have apt-get && have dpkg || skip "the host is not Debian or Ubuntu"
  # shellcheck disable=SC1091
  codename=$(. /etc/os-release && printf '%s' "${VERSION_CODENAME:-}")
  [[ -n $codename ]] || skip "/etc/os-release names no release"
  unshare --mount --pid --net --fork --kill-child true 2>/dev/null \
    || skip "namespaces cannot be created (unshare)"
  have mmdebstrap || want_apt mmdebstrap
  have ip || want_apt iproute2
  have dpkg-gencontrol || want_apt dpkg-dev
  install_wanted
  have mmdebstrap && have ip || skip "mmdebstrap or iproute2 is not installed"
  if [[ -z $deb ]]; then
    have dpkg-gencontrol || skip "dpkg-dev is not installed"
    # Compression would take longer than the test.
    deb=$(scripts/deb.sh "${CARGO_TARGET_DIR:-target}/package-test" -Znone | tail -n 1)
  fi
  [[ -f $deb ]] || fail "there is no package $deb"

  target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
  arch=$(dpkg --print-architecture)
  base=$target/package-test
  kept=$base/$codename-$arch-$packages.tar
  mkdir -p "$base"
  find "$base" -name '*.tar' -mtime +30 -delete
  if [[ ! -f $kept ]]; then
    may_install || skip "FLAREDB_NO_INSTALL is set, and a fresh Debian would have to be downloaded"
    say "downloading a fresh Debian ($codename) into $base"
    # Uses this machine's mirror. The archive is renamed when it is complete.
    if ! mmdebstrap --quiet --format=tar --variant=minbase --include="$packages" \
      "$codename" "$kept.new" - < <(sources "$codename"); then
      rm -f "$kept.new"
      skip "mmdebstrap failed: the mirror is unreachable or incomplete"
    fi
    mv "$kept.new" "$kept"
  fi

  root=$(mktemp -d "$base/root.XXXXXX")
  # shellcheck disable=SC2064  # expand $root now
  trap "rm -rf --one-file-system '$root'" EXIT
  tar --extract --file "$kept" --directory "$root" --numeric-owner
  cp "$deb" "$root/srv/flaredb.deb"
  # Mounts, processes and ports disappear with the namespaces, even after a failure.
  unshare --mount --propagation private --pid --net --fork --kill-child scripts/test-deb.sh --inside "$root"
  unshare --mount --propagation private scripts/test-deb.sh --boot "$root"
  say "all checks passed"
}

# Prints the apt source of this machine's release.
sources() {
  local mirror
  mirror=$(apt-get indextargets --format '$(SITE) $(RELEASE) $(COMPONENT)' "Created-By: Packages" 2>/dev/null \
    | awk -v release="$1" '$2 == release && $3 == "main" { print $1; exit }')
  [[ -n $mirror ]] && printf 'deb %s %s main\n' "$mirror" "$1"
}

# ---- in a chroot ------------------------------------------------------------------------------------------------

run() { chroot "$root" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8 "$@"; }
unit_says() { sed -n "/^$1=/{s///p;q}" "$root/usr/lib/systemd/system/flaredb.service"; }

# Mounts /proc, /dev and /run, and brings up the loopback interface.
prepare_root() {
  local device name major minor
  mount --bind "$root" "$root"
  mount -t proc proc "$root/proc"
  mount -t tmpfs -o mode=755 dev "$root/dev"
  for device in null:1:3 zero:1:5 full:1:7 random:1:8 urandom:1:9 tty:5:0; do
    IFS=: read -r name major minor <<<"$device"
    mknod -m 666 "$root/dev/$name" c "$major" "$minor"
  done
  ln -s /proc/self/fd "$root/dev/fd"
  ln -s pts/ptmx "$root/dev/ptmx"
  mkdir "$root/dev/pts" "$root/dev/shm"
  mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
  mount -t tmpfs shm "$root/dev/shm"
  mount -t tmpfs -o mode=755 run "$root/run"
  PATH=$PATH:/usr/sbin:/sbin ip link set lo up
}

store_log() { cat "$root/tmp/store.log"; }

# until_true WHAT COMMAND...
until_true() {
  local what=$1 tries
  shift
  for ((tries = 0; tries < 300; tries++)); do
    if "$@" >/dev/null 2>&1; then return; fi
    sleep 0.1
  done
  store_log >&2 || true
  fail "$what: not within 30 s"
}

# No store is healthy if the test machine's disk is low on space.
readonly HEALTHY='healthy\| is filling \| is nearly full '

# says PATTERN COMMAND...: requires the pattern in the output. Reads all of it, so the command gets no SIGPIPE.
says() {
  local pattern=$1 said
  shift
  said=$("$@")
  grep -q -e "$pattern" <<<"$said" || fail "the output of \`$*\` lacks: $pattern"
}

heard() { grep -q "^$1" "$root/tmp/heard"; }

inside() {
  root=$1
  trap 'say "FAILED at line $LINENO" >&2' ERR
  prepare_root

  local said
  said=$(run env DEBIAN_FRONTEND=noninteractive dpkg --install /srv/flaredb.deb)
  grep -q 'systemctl enable --now flaredb' <<<"$said" || fail "the installation does not print the next step: $said"
  [[ $(run dpkg-query -W -f '${Status}' flaredb) == 'install ok installed' ]]
  [[ -z $(run dpkg --audit) ]]
  says ca-certificates run dpkg-query -W -f '${Depends}' flaredb
  ok "installed with its dependencies: $(run dpkg-query -W -f '${Version} needs ${Depends}' flaredb)"

  [[ $(run stat -c '%U:%G %a' /var/lib/flaredb) == 'flaredb:flaredb 700' ]]
  [[ $(run getent passwd flaredb | cut -d: -f7) == */nologin ]]
  says ' /etc/flaredb/flaredb.toml ' run dpkg-query -W -f '${Conffiles}' flaredb
  [[ ! -e $root/etc/systemd/system/multi-user.target.wants/flaredb.service ]]
  ok "the user and conffile exist, and the unit is not enabled"

  check_contents
  check_store
  check_upgrade_of_open_store
  check_removal
}

check_contents() {
  local command page
  run rdb-server --config /etc/flaredb/flaredb.toml --check-config >/dev/null
  ok "the installed configuration is valid"

  for page in rdb-server flaredb flaredb-ns-set-mode; do
    run man -w "$page" >/dev/null || fail "no manual page $page"
  done
  for command in $(run flaredb --help | sed -n '/ commands:$/,/^$/s/^  \([a-z-]*\) .*/\1/p'); do
    [[ $command == help ]] || run man -w "flaredb-$command" >/dev/null || fail "no manual page flaredb-$command"
  done
  # roff reports errors on stderr.
  for page in "$root"/usr/share/man/man1/{flaredb,rdb-server}*; do
    [[ -z $(run man --warnings=w -l "${page#"$root"}" 2>&1 >/dev/null) ]] || fail "$page is not valid roff"
  done
  says --data-dir run man rdb-server
  says --ttl run man flaredb-put
  ok "a manual page for each program and command"

  run bash -c '. /usr/share/bash-completion/completions/flaredb && complete -p flaredb' >/dev/null
  grep -q '^#compdef flaredb' "$root/usr/share/zsh/vendor-completions/_flaredb"
  grep -q '^complete -c flaredb' "$root/usr/share/fish/vendor_completions.d/flaredb.fish"
  ok "completion for bash, zsh and fish"

  [[ -s $root/usr/share/doc/flaredb/copyright ]]
  says '^==== librocksdb-sys ' zcat -f "$root"/usr/share/doc/flaredb/third-party-licences*
  for page in docs/*.md docs/*/*.md; do
    compgen -G "$root/usr/share/doc/flaredb/$page*" >/dev/null || fail "$page is not in the package"
  done
  ok "the manual and the licences, including third-party licences"
}

# Starts the store as systemd would, and sets $store to its PID.
start() {
  : >"$root/tmp/heard"
  rm -f "$root/run/notify"
  chroot "$root" perl -MSocket -e '
    my ($socket, $message);
    socket($socket, PF_UNIX, SOCK_DGRAM, 0) or die;
    bind($socket, sockaddr_un("/run/notify")) && chmod(0777, "/run/notify") or die;
    $| = 1;
    print "$message\n" while defined recv($socket, $message, 8192, 0)' >>"$root/tmp/heard" &
  listener=$!
  until_true "the notify socket exists" test -S "$root/run/notify"
  # shellcheck disable=SC2046  # ExecStart is split into words
  chroot --userspec="$(unit_says User):$(unit_says Group)" "$root" env -i --chdir="$(unit_says WorkingDirectory)" \
    PATH=/usr/sbin:/usr/bin:/sbin:/bin NOTIFY_SOCKET=/run/notify $(unit_says ExecStart) >>"$root/tmp/store.log" 2>&1 &
  store=$!
  until_true "the store says READY" heard READY=1
}

# Stops the store as systemd would.
stop() {
  kill -TERM "$store"
  wait "$store" || fail "it ended with exit code $?"
  heard STOPPING=1 || fail "the store did not say STOPPING"
  kill "$listener"
  wait "$listener" || true
}

check_store() {
  start
  [[ $(run stat -c %U "/proc/$store") == flaredb ]]
  until_true "the store serves" heard STATUS=serving
  run flaredb put greeting hello >/dev/null
  [[ $(run flaredb get greeting) == hello ]]
  says "$HEALTHY" run flaredb status
  ok "the unit's command says READY and serves: put, get, status"

  kill -HUP "$store"
  until_true "the store says RELOADING" heard RELOADING=1
  ok "a reload is reported"

  # An upgrade keeps an edited configuration, and leaves the store running.
  echo '# ours' >>"$root/etc/flaredb/flaredb.toml"
  run env DEBIAN_FRONTEND=noninteractive dpkg --install /srv/flaredb.deb >/dev/null
  grep -q '^# ours' "$root/etc/flaredb/flaredb.toml"
  kill -0 "$store"
  [[ $(run flaredb get greeting) == hello ]]
  ok "an upgrade leaves the edited configuration and the running store alone"

  stop
  start
  until_true "the store serves again" heard STATUS=serving
  [[ $(run flaredb get greeting) == hello ]]
  stop
  ok "SIGTERM exits with 0, and the data survives a restart"
}

# Installs the package over itself, after making dpkg take the installed one for release 0.5.0.
upgrade_from_0_5() {
  sed -i '/^Package: flaredb$/,/^$/s/^Version: .*/Version: 0.5.0-1/' "$root/var/lib/dpkg/status"
  run env DEBIAN_FRONTEND=noninteractive dpkg --install /srv/flaredb.deb 2>&1
}

check_upgrade_of_open_store() {
  local config=$root/etc/flaredb/flaredb.toml drop_in=$root/etc/systemd/system/flaredb.service.d said
  upgrade_from_0_5 >/dev/null
  mkdir -p "$drop_in"
  printf '[Service]\nEnvironment=FLAREDB_RESP__ADDR=0.0.0.0:6379\n' >"$drop_in/open.conf"
  ! upgrade_from_0_5 >/dev/null || fail "a store that a drop-in opens was upgraded"
  rm -r "$drop_in"
  sed -i '/^\[store\]/a addr = "0.0.0.0:50051"' "$config"
  ! said=$(upgrade_from_0_5) || fail "a store that serves other hosts without auth was upgraded"
  [[ $said == *'insecure = true'* && $(run dpkg-query -W -f '${Status}' flaredb) == 'install ok installed' ]]
  sed -i '/^\[auth\]/a users = ["default on >pw ~* +@all"]' "$config"
  upgrade_from_0_5 >/dev/null
  # The last of the rules decides.
  sed -i 's/^users = .*/users = ["default on nopass >pw ~* +@all"]/' "$config"
  upgrade_from_0_5 >/dev/null
  sed -i 's/^users = .*/users = ["default >pw nopass on ~* +@all"] #was "default on >pw"/' "$config"
  ! upgrade_from_0_5 >/dev/null || fail "a store whose user default has dropped its password was upgraded"
  sed -i 's/^users = .*/users = ["app on >pw ~* +@all"]/' "$config"
  ! upgrade_from_0_5 >/dev/null || fail "a store whose user default has no password was upgraded"
  sed -i '/^\[auth\]/a insecure = true' "$config"
  upgrade_from_0_5 >/dev/null
  run rdb-server --config /etc/flaredb/flaredb.toml --check-config >/dev/null
  ok "a store that is open to other hosts is upgraded from 0.5.0 only with insecure = true"
}

check_removal() {
  run dpkg --remove flaredb >/dev/null
  [[ ! -e $root/usr/bin/rdb-server && -s $root/etc/flaredb/flaredb.toml && -s $root/var/lib/flaredb/STORE ]]
  ok "removed: configuration and data are still there"
  run dpkg --purge flaredb >/dev/null
  [[ ! -e $root/etc/flaredb && ! -e $root/var/lib/flaredb ]]
  [[ -z $(find "$root/etc" "$root/usr" "$root/var/lib" -path "$root/var/lib/dpkg" -prune -o -name '*flaredb*' -print) ]]
  ok "purged: nothing is left but the user"
}

# ---- under systemd ----------------------------------------------------------------------------------------------

# Boots the same Debian as a container, with its own cgroup and read-only kernel settings.
boot() {
  root=$1
  group=$root/mnt/flaredb-test-$$ machine=
  if ! mount -t cgroup2 cgroup "$root/mnt" 2>/dev/null || ! mkdir "$group" 2>/dev/null; then
    skipped "the unit was not tested under systemd" "a cgroup cannot be created"
    return
  fi
  trap end_machine EXIT
  (
    echo "$BASHPID" >"$group/cgroup.procs"
    exec unshare --mount --pid --net --uts --ipc --cgroup --fork --kill-child scripts/test-deb.sh --init "$root"
  ) </dev/null >"$root/srv/boot.log" 2>&1 &
  machine=$!
  local tries
  for ((tries = 0; tries < 300; tries++)); do
    [[ $(on systemctl is-system-running 2>/dev/null) != @(running|degraded) ]] || break
    kill -0 "$machine" 2>/dev/null || break
    sleep 0.1
  done
  if ((tries == 300)) || ! kill -0 "$machine" 2>/dev/null; then
    tail -n 5 "$root/srv/boot.log" >&2
    skipped "the unit was not tested under systemd" "systemd did not boot"
    return
  fi
  store_log() { on journalctl --no-pager --unit flaredb --lines 30; }
  trap 'say "FAILED at line $LINENO" >&2; store_log >&2' ERR
  runs_the_unit
}

# Becomes the container's init process.
init() {
  root=$1
  prepare_root
  mount -t sysfs -o ro sysfs "$root/sys"
  mount -t cgroup2 cgroup "$root/sys/fs/cgroup"
  mount --bind "$root/proc/sys" "$root/proc/sys"
  mount -o remount,bind,ro "$root/proc/sys"
  cd "$root"
  pivot_root . .
  umount -l .
  # Drop the capabilities that reach the host's clock, kernel modules and kernel log.
  exec setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio,-syslog \
    env -i container=test-deb PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=multi-user.target
}

# Killing init kills the whole container. Its cgroups can be removed once they are empty.
end_machine() {
  local tries
  kill -KILL "$machine" 2>/dev/null || true
  wait "$machine" 2>/dev/null || true
  for ((tries = 0; tries < 50; tries++)); do
    find "$group" -depth -type d -exec rmdir {} + 2>/dev/null && break
    sleep 0.1
  done
}

# on COMMAND...: runs it in the container, whose init is the only process in the cgroup init.scope.
on() {
  nsenter --target "$(head -n 1 "$group/init.scope/cgroup.procs")" --mount --pid --net --uts --ipc \
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8 "$@"
}

unit() { on systemctl show --value --property "$1" flaredb; }
# journal_says PATTERN [UNIT]
journal_says() { on journalctl --no-pager --unit "${2:-flaredb}" --output cat | grep -q "$1"; }
unit_is() { [[ $(unit "$1") == "$2" ]]; }
# serves_anew PID: whether a process other than PID is serving
serves_anew() { [[ $(unit MainPID) != @(0|"$1") ]] && unit_is StatusText serving; }

runs_the_unit() {
  local config=$root/etc/flaredb/flaredb.toml store service
  on env DEBIAN_FRONTEND=noninteractive dpkg --install /srv/flaredb.deb >/dev/null
  unit_is ActiveState inactive
  on systemctl enable --quiet --now flaredb
  unit_is ActiveState active
  until_true "the unit's status is serving" unit_is StatusText serving
  on flaredb put greeting hello >/dev/null
  [[ $(on flaredb get greeting) == hello ]]
  says "$HEALTHY" on flaredb status
  ! journal_says 'system uptime is unavailable' || fail "the unit hides the machine's uptime from the store"
  ok "systemd: the store starts and serves in the unit's sandbox"

  # As at boot, the backup starts before the store serves.
  echo 'BACKUP_TO=/var/lib/flaredb-backups/' >"$root/etc/flaredb/backup.env"
  on systemctl stop flaredb
  on systemctl start --no-block flaredb-backup
  until_true "the backup waits" journal_says 'waiting for the cluster' flaredb-backup
  on systemctl start flaredb
  until_true "the backup is written" on sh -c 'flaredb backup verify /var/lib/flaredb-backups/flaredb-*.backup'
  rm "$root/etc/flaredb/backup.env"
  ok "systemd: the backup service waits for the store and writes a backup"

  echo 'export BACKUP_ENCRYPT_TO=age1q' >"$root/etc/flaredb/backup.env"
  for service in flaredb-backup flaredb-archive; do
    on systemctl start --no-block $service
    until_true "$service refuses to run unencrypted" journal_says 'BACKUP_ENCRYPT_TO .* has no effect' $service
    on systemctl stop $service
  done
  rm "$root/etc/flaredb/backup.env"
  ok "systemd: a key that systemd skips stops the backup and the archive"

  on systemctl start flaredb-archive
  until_true "the archive has a point" on sh -c 'flaredb status | grep -q "^archive .* behind"'
  on systemctl stop flaredb-archive
  [[ $(on systemctl show --value -p Result flaredb-archive) == success ]]
  on flaredb backup forget /var/lib/flaredb-archive >/dev/null
  ok "systemd: the archive service follows the store, and stops cleanly"

  store=$(unit MainPID)
  cp -a "$config" "$config.good"
  echo '[nonsense]' >>"$config"
  ! on systemctl reload flaredb 2>/dev/null || fail "an invalid configuration was reloaded"
  mv "$config.good" "$config"
  on systemctl reload flaredb
  until_true "the store has read its configuration again" journal_says 'configuration reloaded'
  unit_is MainPID "$store"
  ok "systemd: a valid reload succeeds and an invalid one fails, without a restart"

  on systemctl kill --kill-who=main --signal=KILL flaredb
  until_true "a store that was killed serves again" serves_anew "$store"
  [[ $(on flaredb get greeting) == hello ]]
  ok "systemd: after kill -9 it is started again, with its data"

  # Freezes the process, under a shorter watchdog timeout than the unit's.
  mkdir "$root/etc/systemd/system/flaredb.service.d"
  printf '[Service]\nWatchdogSec=5\n' >"$root/etc/systemd/system/flaredb.service.d/watchdog.conf"
  on systemctl daemon-reload
  on systemctl restart flaredb
  store=$(unit MainPID)
  on systemctl kill --kill-who=main --signal=STOP flaredb
  until_true "a frozen store serves again" serves_anew "$store"
  journal_says 'Watchdog timeout'
  ok "systemd: the watchdog restarts a frozen store"

  on systemctl stop flaredb
  unit_is ActiveState inactive
  unit_is Result success
  ok "systemd: the store stops cleanly"

  echo '[nonsense]' >>"$config"
  ! on systemctl start flaredb 2>/dev/null || fail "a store with a wrong configuration starts"
  sleep 3 # longer than RestartSec
  unit_is ActiveState failed
  sed -i '$d' "$config"
  on systemctl start flaredb
  ok "systemd: a configuration error causes no restart loop"

  on dpkg --purge flaredb >/dev/null 2>&1
  [[ -z $(on systemctl list-units --no-legend flaredb.service) && ! -e $root/var/lib/flaredb ]]
  ok "systemd: removing the package stops the store"
}

# ---- entry point ------------------------------------------------------------------------------------------------

cd "$(dirname "${BASH_SOURCE[0]}")/.."
me=test-deb
# shellcheck source=scripts/install.sh
. scripts/install.sh
case ${1:-} in
  --inside) inside "$2" ;;
  --boot) boot "$2" ;;
  --init) init "$2" ;;
  *) outside "$@" ;;
esac
