#!/bin/sh
# Installs skep: the one program, its systemd units, completions and man pages. Run again with a newer program
# to upgrade; containers go on while the daemon restarts.
set -eu

usage() {
    cat <<'TEXT'
usage: install.sh [--binary PATH] [--docker-socket] [--no-start]
       install.sh --uninstall [--purge]

  --binary PATH     the program to install (default: the one beside this script)
  --docker-socket   also serve /run/docker.sock, for programs that look nowhere else
  --no-start        leave the daemon as it is: start or restart it yourself
  --uninstall       remove the program; containers go on, and all data stays
  --purge           end and remove all containers too, leave the swarm, and delete all data
TEXT
}

here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd)
prefix=${PREFIX:-/usr/local}
skep=$prefix/bin/skep
binary=
docker_socket=no
start=yes
verb=install
purge=no

say() { printf '%s\n' "$*"; }
die() { printf 'install.sh: %s\n' "$*" >&2; exit 1; }
has_systemd() { command -v systemctl >/dev/null 2>&1 && [ -d /run/systemd/system ]; }

require_glibc() {
    libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || return 0
    case "$libc" in
        "glibc 2."[0-9] | "glibc 2."[12][0-9] | "glibc 2.3"[0-3])
            die "this machine has $libc, and skep needs 2.34: use Debian 12, Ubuntu 22.04, RHEL 9 or later," \
                "or build skep here and name it with --binary" ;;
    esac
}

# Removes what only a running daemon can: containers with their networks, and this node from its swarm.
empty() {
    "$skep" version >/dev/null 2>&1 || die "the daemon does not answer: start it, so that it can remove the containers"
    [ "$("$skep" info --format '{{.Swarm.LocalNodeState}}')" = inactive ] || "$skep" swarm leave --force
    containers=$("$skep" ps --all --quiet)
    # Ids have no spaces.
    # shellcheck disable=SC2086
    [ -z "$containers" ] || "$skep" rm --force --volumes $containers >/dev/null
}

uninstall() {
    running=
    [ ! -x "$skep" ] || running=$("$skep" ps --quiet 2>/dev/null | wc -l)
    [ "$purge" = no ] || empty
    if has_systemd; then
        systemctl disable --now skep.service 2>/dev/null || true
        systemctl stop skep-shutdown.service 2>/dev/null || true
    fi
    [ ! -L "$prefix/bin/docker" ] || [ "$(readlink "$prefix/bin/docker")" != skep ] || rm -f "$prefix/bin/docker"
    [ ! -L /run/docker.sock ] || [ "$(readlink /run/docker.sock)" != /run/skep/skep.sock ] || rm -f /run/docker.sock
    rm -f "$skep" /etc/systemd/system/skep.service /etc/systemd/system/skep-shutdown.service
    rm -f /etc/tmpfiles.d/skep-docker-socket.conf
    rm -f "$prefix/share/bash-completion/completions/skep" "$prefix/share/zsh/site-functions/_skep"
    rm -f "$prefix/share/fish/vendor_completions.d/skep.fish" "$prefix"/share/man/man1/skep.1 "$prefix"/share/man/man1/skep-*.1
    # Where earlier installers put it.
    rm -f /usr/share/bash-completion/completions/skep
    if has_systemd; then systemctl daemon-reload; fi
    if [ "$purge" = yes ]; then
        rm -rf /run/skep /etc/skep /etc/default/skep
        # It may be a disk of its own, which stays mounted.
        [ ! -d /var/lib/skep ] || find /var/lib/skep -mindepth 1 -delete
        rmdir /var/lib/skep 2>/dev/null || true
        say "skep is removed, with all containers and data."
        return
    fi
    say "skep is removed. What is left:"
    [ "${running:-0}" = 0 ] || say "  $running running containers; install skep again to manage them"
    for left in /var/lib/skep /etc/skep /etc/default/skep; do
        [ ! -e "$left" ] || say "  $left"
    done
    say "To remove that too: install skep again, then run install.sh --uninstall --purge."
}

# Writes beside the target and renames, so that a running program is never overwritten in place.
place() {
    mkdir -p "$(dirname "$2")"
    cp "$1" "$2.new"
    chmod "$3" "$2.new"
    mv -f "$2.new" "$2"
}

while [ $# -gt 0 ]; do
    case "$1" in
        --binary) [ $# -ge 2 ] || die "--binary needs a path"; binary=$2; shift ;;
        --docker-socket) docker_socket=yes ;;
        --no-start) start=no ;;
        --uninstall) verb=uninstall ;;
        --purge) purge=yes ;;
        -h | --help) usage; exit 0 ;;
        *) usage >&2; die "unknown option $1" ;;
    esac
    shift
done

[ "$(id -u)" = 0 ] || die "must run as root"
[ "$verb" = install ] || { uninstall; exit 0; }
[ "$purge" = no ] || die "--purge goes with --uninstall"
if [ -z "$binary" ]; then
    for candidate in "$here/skep" "$here/../target/release/skep" "$here/../target/dist/skep"; do
        if [ -x "$candidate" ]; then binary=$candidate; break; fi
    done
fi
[ -n "$binary" ] && [ -x "$binary" ] || die "no skep program beside this script: name one with --binary"
# A program that was built on an older system runs there.
[ "$binary" != "$here/skep" ] || [ -x "$skep" ] || require_glibc
"$binary" --version >/dev/null || { require_glibc; die "$binary does not run on this machine"; }
if [ "$docker_socket" = yes ] && has_systemd && systemctl is-active --quiet docker.service; then
    die "docker runs on this machine: its socket is not replaced"
fi

place "$binary" "$skep" 0755
version=$("$skep" --version)
say "installed $version as $skep"
for shell in "bash $prefix/share/bash-completion/completions/skep" "zsh $prefix/share/zsh/site-functions/_skep" \
    "fish $prefix/share/fish/vendor_completions.d/skep.fish"; do
    mkdir -p "$(dirname "${shell#* }")"
    "$skep" completion "${shell%% *}" >"${shell#* }"
done
"$skep" man "$prefix/share/man/man1" >/dev/null
# docker's client on other machines runs it here when it comes by SSH.
# On some distributions, the search path of sudo lacks this directory.
if ! command -v docker >/dev/null 2>&1 && [ ! -e "$prefix/bin/docker" ] && [ ! -L "$prefix/bin/docker" ] &&
    [ ! -e /snap/bin/docker ]; then
    ln -s skep "$prefix/bin/docker"
    say "made the link $prefix/bin/docker, for scripts and for clients that come by SSH"
elif [ -x /usr/bin/dockerd ] && [ -x /usr/bin/docker ] && [ "$(readlink "$prefix/bin/docker")" = skep ]; then
    say "the link $prefix/bin/docker hides Docker's client: remove it to use Docker"
fi

if ! has_systemd; then
    say "systemd does not run here: start the daemon with '$skep daemon'"
    exit 0
fi

for unit in skep.service skep-shutdown.service; do
    sed "s|/usr/local/bin/skep|$skep|" "$here/$unit" >"/etc/systemd/system/$unit"
done
if [ "$docker_socket" = yes ]; then
    place "$here/docker-socket.conf" /etc/tmpfiles.d/skep-docker-socket.conf 0644
    systemd-tmpfiles --create /etc/tmpfiles.d/skep-docker-socket.conf
fi
systemctl daemon-reload
systemctl enable --quiet skep.service
if [ "$start" = yes ]; then
    # The unit says when the API answers.
    systemctl restart skep.service || die "the daemon does not start: journalctl -u skep"
    say "skep runs; its socket is /run/skep/skep.sock"
fi
