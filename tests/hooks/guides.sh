# Runs the `sh` blocks of a guide on a cluster of three hosts. The hosts are namespaces, so this needs root, iproute2 and jq.
# shellcheck shell=bash
set -euo pipefail
# shellcheck source=tests/hooks/versions.sh
. "${BASH_SOURCE[0]%/*}/versions.sh"
hosts=(m1 m2 m3)
dir=$PWD
pending=()
export LEASEWARD_ADDR=10.0.0.11:7420 LEASEWARD_YES=true

# isolate BINARY PROGRAM FILE... runs the calling script again in namespaces of its own, in a directory with the hooks and
# with the files, which are named from the repository's root. It returns only there. The test needs PROGRAM.
isolate() {
    local root binary
    (($$ != 1)) || return 0
    if ((EUID != 0)) || ! command -v "$2" >/dev/null || ! command -v jq >/dev/null; then
        echo "left out: needs root, jq and $2"
        exit
    fi
    root=$(realpath "${0%/*}/../..")
    binary=$(realpath -e "${1:-${CARGO_TARGET_DIR:-$root/target}/debug/leaseward}")
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    chmod 755 "$dir"
    mkdir "$dir/bin"
    ln -s "$binary" "$dir/bin/leaseward"
    cp "$0" "$dir/test"
    (cd "$root" && cp -r config/hooks tests/hooks/{guides,versions}.sh "${@:3}" "$dir")

    cd "$dir"
    # Only the path of the package differs from the guides.
    sed -i "s|/usr/share/leaseward|$dir|g" ./*.md
    env -i HOME="$dir" PATH="$dir/bin:/usr/sbin:/usr/bin:/sbin:/bin" "${versions[@]}" \
        timeout -s KILL 900 unshare --net --ipc --pid --kill-child --mount-proc ./test
    exit
}

fail() {
    local server
    leaseward status || true
    leaseward events --since 5m | tail -n 30 || true
    for server in $(leaseward -o name server ls); do leaseward server logs "${server#server/}" | tail -n 12 || true; done
    echo "failed: $*"
    exit 1
}
step() { echo "${SECONDS}s: $*"; }
prints() { [[ $("${@:2}") == "$1" ]]; }
on() { nsenter -t "$(<"$1/pid")" --net --mount --ipc --wdns="$dir" "${@:2}"; }

eventually() {
    local end=$((SECONDS + 90))
    until "$@" &>/dev/null; do
        ((SECONDS < end)) || fail "timed out: $*"
        sleep 0.3
    done
}

# These describe the per-machine server $database, and its service.
database=
replicas() { leaseward -o json service get "$database-primary" | jq -r ".replicas[] | select(.phase == \"$1\") | .server"; }
primary() { replicas primary | cut -d . -f 2; }
is_complete() { (($(replicas following | wc -l) == 2)) && prints running leaseward -o field=.phase server get "$database"; }

# blocks LANGUAGE PAGE... prints the pages' code blocks without their indentation, each ended by a NUL.
blocks() {
    awk -v fence="\`\`\`$1" '$1 == fence { indent = index($0, "`"); next }
        indent && $1 == "```" { indent = 0; printf "%c", 0 } indent { print substr($0, indent) }' "${@:2}"
}

read_guides() { mapfile -d '' pending < <(blocks sh "$@"); }

# next_block [HOST...] runs the next block on the hosts, or else on the client.
next_block() {
    local host script=${pending[0]}
    pending=("${pending[@]:1}")
    (($#)) || sh -ec "$script" || fail "$script"
    for host; do on "$host" sh -ec "$script" || fail "on $host: $script"; done
}

finish() {
    ((${#pending[@]} == 0)) || fail "a block was not run: ${pending[0]}"
    step "passed"
}

# refuses TEXT COMMAND...: the command fails, and prints the text.
refuses() {
    local said
    if said=$("${@:2}" 2>&1); then fail "succeeded: ${*:2}"; fi
    [[ $said == *"$1"* ]] || fail "'$said' is not about '$1'"
}

# mentions TEXT COMMAND...: the command prints the text, whatever its exit code.
mentions() { [[ $("${@:2}" 2>&1) == *"$1"* ]]; }

has_confirmed() { (($(wc -l <confirmed) >= $1)); }

# The test's client adds its acknowledged writes to the file `confirmed`, and its function `stored` prints the primary's.
keeps_writing() {
    eventually is_complete
    eventually has_confirmed $(($(wc -l <confirmed) + 3))
    sort confirmed >expected
    [[ -z $(stored | sort | comm -13 - expected) ]] || fail "confirmed writes were lost"
}

postgresql_version() { "$1/postgres" --version | sed -E 's/^[^0-9]*([0-9]+).*/\1/'; }
install_postgresql() { ln -s ".$1" "$dir/postgresql/$1"; }

# provide_postgresql DIRECTORY... makes the first the only version in Debian's place. `install_postgresql VERSION` adds
# one of the others. Call it before `start_cluster`.
provide_postgresql() {
    local bin
    for bin; do mount --mkdir --bind "$bin/.." "postgresql/.$(postgresql_version "$bin")"; done
    install_postgresql "$(postgresql_version "$1")"
    mount --rbind postgresql /usr/lib/postgresql
    # Only Debian's builds have this default.
    export PGHOST=/run/postgresql
}

# install_redis DIRECTORY [HOST] puts these programs ahead of Debian's.
install_redis() {
    ${2:+on "$2"} mount -t tmpfs -o mode=755 none /usr/local/bin
    ${2:+on "$2"} ln -s "$1"/redis-{server,cli,check-aof} /usr/local/bin
}

provide_redis() {
    [[ $TEST_REDIS_BIN == /usr/local/bin ]] || install_redis "$TEST_REDIS_BIN"
    PATH=$dir/bin:/usr/local/bin:$PATH
}

# enrol HOST OPTION... gives a host its settings and certificate. The script uses the context that `init` saves.
enrol() {
    unset LEASEWARD_ADDR
    if [[ $1 == m1 ]]; then
        on m1 leaseward init "${@:2}"
    else
        leaseward token create "$1" --join --to "$1/token" &&
            on "$1" env HOME="$dir/$1" leaseward join 10.0.0.11 --token-file "$1/token" "${@:2}"
    fi &>"$1/log" || fail "$(<"$1/log")"
}

add_host() {
    local ip=10.0.0.1${1#m} join="'10.0.0.11:7421'"
    [[ $1 != m1 ]] || join=
    mkdir "$1"
    unshare --net --mount --ipc sh -ec "mount -t tmpfs -o mode=755 none /run; mkdir -m 777 /run/postgresql
        mount -t tmpfs none /dev/shm; mount -t tmpfs -o mode=755 none /srv; mkdir /run/etc /run/work
        mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work none /etc
        echo \$\$ >$1/pid; exec sleep infinity" &
    eventually test -s "$1/pid"
    ip link add "$1" master br0 up type veth peer name eth0 netns "$(<"$1/pid")"
    on "$1" sh -ec "ip link set lo up; ip link set eth0 up; ip addr add $ip/24 dev eth0"
    if [[ -n ${tls:-} ]]; then
        enrol "$1" --name "$1" --listen "$ip:7420" --advertise "$ip" --data "$dir/$1/data" --config "$dir/$1/agent.toml" \
            --lease-ttl 10s --no-start
    else
        printf '%s\n' "[node]" "name = '$1'" "listen = '$ip:7420'" "advertise = '$ip'" "data = '$dir/$1/data'" \
            "[cluster]" "join = [$join]" "[tls]" "plain = true" >"$1/agent.toml"
    fi
    on "$1" leaseward agent --config "$1/agent.toml" &>"$1/log" &
    eventually leaseward machine get "$1"
}

# The script itself is 10.0.0.1, on a bridge with the hosts. With tls=1, the cluster uses TLS.
start_cluster() {
    local host
    ip link set lo up
    ip link add br0 address 02:00:00:00:00:01 up type bridge
    ip addr add 10.0.0.1/24 dev br0
    for host in "${hosts[@]}"; do add_host "$host"; done
}
