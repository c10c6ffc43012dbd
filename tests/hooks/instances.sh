# shellcheck shell=bash
# Drives a replica hook without Leaseward, so that a test chooses the order of its commands.
# The test has the hook's name, runs in namespaces of its own, and defines `enter N` to set up instance N.
# That instance listens on 127.0.0.N. Root runs the test as $account; any other user needs user namespaces.
set -euo pipefail
# shellcheck source=tests/hooks/versions.sh
. "${0%/*}/versions.sh"
if (($$ != 1)); then
    dir=$(mktemp -d -p /dev/shm)
    trap 'rm -rf "$dir"' EXIT
    cp "$0" "${BASH_SOURCE[0]}" "${0%/*}/versions.sh" "$dir"
    cp "${0%/*}/../../config/hooks/${0##*/}" "$dir/hook"
    if ((EUID == 0)); then
        chown -R "${account:?}" "$dir"
        gain=() drop=(--reuid="$account" --regid="$account" --clear-groups)
    else
        gain=(--map-current-user --keep-caps) drop=(--ambient-caps=-all --inh-caps=-all)
    fi
    cd "$dir"
    timeout -s KILL 230 unshare "${gain[@]}" --net --ipc --pid --kill-child --mount-proc \
        sh -c 'ip link set lo up && exec "$@"' - setpriv "${drop[@]}" \
        --pdeathsig=KILL "./${0##*/}" || { tail -n 30 ./*.log; exit 1; }
    exit
fi
dir=$PWD
pids=()
export HOME=$dir

fail() { echo "failed: $*"; exit 1; }
step() { echo "${SECONDS}s: $*"; }
same() { [[ $1 == "$2" ]] || fail "line ${BASH_LINENO[0]}: '$1' is not '$2'"; }
prints() { [[ $("${@:2}") == "$1" ]]; }
refused() { if "$@" &>/dev/null; then fail "$* succeeded"; fi; }

eventually() {
    local end=$((SECONDS + 60))
    until "$@" &>/dev/null; do
        ((SECONDS < end)) || fail "timed out: $*"
        sleep 0.1
    done
}

exec_hook() { enter "$1" && LEASEWARD_SERVER=db.$1 exec setsid "$dir/hook" "${@:2}"; }
hook() (exec_hook "$@")

launch() {
    exec_hook "$1" run "${@:2}" &>>"$dir/$1.log" &
    # shellcheck disable=SC2034 # The tests read it.
    pids[$1]=$!
}

promote() {
    export LEASEWARD_TOKEN=$((${LEASEWARD_TOKEN:-0} + 10)) LEASEWARD_PRIMARY=db.$1 LEASEWARD_PRIMARY_ADDRESS=127.0.0.$1
    hook "$1" activate
}

level() { [[ $(hook "$1" position) == "$(hook "$2" position)" ]]; }

ahead() {
    local first second
    first=$(hook "$1" position)
    second=$(hook "$2" position)
    printf '%s\n' "$second" "$first" | sort -CuV || fail "line ${BASH_LINENO[0]}: $first is not ahead of $second"
}
