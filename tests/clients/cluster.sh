# Sourced by the tests that run a third-party server against three Leaseward voters with TLS.
#
# A test runs as the first process of its own PID and network namespaces. So no packet leaves it, and no process outlives
# it. The voters m1 to m3 have the guides' addresses, 10.0.0.11 to 10.0.0.13, on the loopback interface.
# shellcheck shell=bash

voters=(m1 m2 m3)
declare -A voter_pid

leave_out() { echo "left out: $1"; exit 0; }
passed() { printf 'ok  %3d s  %s\n' $SECONDS "$*"; }
fail() { echo "FAILED  $*" >failure; exit 1; }
leaseward() { "$LEASEWARD_BIN" "$@"; }

report_failure() {
    tail -n "${LEASEWARD_LOG_LINES:-20}" ./*.log | cut -c-400 || true
    cat failure
}

# isolate PACKAGE VERSION: installs a conda-forge package unless it is cached, and runs the calling script again in the
# namespaces. It returns only there, in an empty directory and with the package's programs in PATH.
isolate() {
    if [ $$ = 1 ] && [ -v LEASEWARD_WORK ]; then
        cd "$LEASEWARD_WORK" || exit
        # The command that fails may have its output redirected.
        exec 8>&2
        trap '[ $? = 0 ] || report_failure >&8 2>&8' EXIT
        set -o errtrace
        trap '[ $BASHPID != 1 ] || fail "${BASH_SOURCE##*/}:$LINENO: $BASH_COMMAND"' ERR
        ip link set lo up
        return
    fi

    local target binary package
    target=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "$0")/../../target}")
    binary=$(realpath -m "${LEASEWARD_BIN:-$target/debug/leaseward}")
    package=$target/clients/$1-$2
    unshare --net --pid --fork --mount-proc true 2>/dev/null || leave_out "the namespaces need root"
    hash curl ip jq openssl 2>/dev/null || leave_out "all of it needs curl, iproute2, jq and openssl"
    if [ ! -f "$package/installed" ]; then
        hash micromamba 2>/dev/null || leave_out "all of it needs micromamba, to install $1 from conda-forge"
        rm -rf "$package"
        micromamba create --quiet --yes --prefix "$package" --override-channels --channel conda-forge "$1=$2"
        touch "$package/installed"
    fi
    if [ ! -x "$binary" ]; then
        echo "$binary does not exist; run 'cargo build'" >&2
        exit 2
    fi

    work=$(mktemp -d)
    # The first process of a namespace ignores SIGTERM, but SIGKILL for unshare ends the whole namespace.
    trap 'jobs -p | xargs -r kill -KILL 2>/dev/null; wait 2>/dev/null; rm -rf "$work"' EXIT
    # The empty environment keeps out the caller's proxies, contexts and kubeconfig.
    env -i PATH="$package/bin:$PATH" HOME="$work" LC_ALL=C.UTF-8 LEASEWARD_WORK="$work" LEASEWARD_BIN="$binary" \
        LEASEWARD_LOG_LINES="${LEASEWARD_LOG_LINES:-}" \
        unshare --net --pid --fork --mount-proc --kill-child bash "$(realpath "$0")" &
    # Unlike a foreground command, `wait` lets a signal end this script at once.
    wait $!
    exit
}

# within SECONDS COMMAND...: repeats the command until it succeeds, and fails the test at the deadline.
within() {
    local deadline=$((SECONDS + $1))
    until "${@:2}" >last-attempt 2>&1; do
        ((SECONDS < deadline)) || fail "timed out after $1 s waiting for '${*:2}': $(tail -c 1000 last-attempt)"
        sleep 0.5
    done
}

# prints EXPECTED COMMAND...: succeeds if the command does, with exactly this output.
prints() {
    local actual
    actual=$("${@:2}") || return
    [ "$actual" = "$1" ] || { echo "'${*:2}' printed '$actual', not '$1'" >&2; return 1; }
}

start_voter() {
    "$LEASEWARD_BIN" agent --config "$1.toml" >>"$1.log" 2>&1 &
    voter_pid[$1]=$!
    disown
}

kill_voter() { kill -KILL "${voter_pid[$1]}"; }
leader() { leaseward node ls | awk '$3 == "leader" { print $1 }' | grep .; }
live_voters() { leaseward node ls | grep -cE ' (leader|voter) .* up '; }

await_healthy_cluster() {
    within 60 prints 3 live_voters
    leaseward --quiet wait cluster=healthy --timeout 1m
}

# Starts the voters, and saves the CA certificate in ca.pem.
start_cluster() {
    local name address join flags
    for name in "${voters[@]}"; do
        address=10.0.0.1${name#m}
        ip address add "$address/32" dev lo
        printf '[etcd]\nlisten = "%s:2379"\n' "$address" >"$name.toml"
        flags=(--name "$name" --listen "$address:7420" --data "$PWD/$name" --config "$PWD/$name.toml" --no-start --yes)
        if [ "$name" = m1 ]; then
            leaseward init --machines 3 "${flags[@]}" >setup.log 2>&1
        else
            read -ra join < <(grep -o 'leaseward join .*--token .*' setup.log | sed -n "$((${name#m} - 1))p")
            within 30 "${join[@]}" "${flags[@]}"
        fi
        start_voter "$name"
    done
    await_healthy_cluster
    leaseward --quiet cert ca --to ca.pem
    passed "three voters are healthy"
}
