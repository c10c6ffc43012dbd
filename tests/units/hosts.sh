# shellcheck shell=bash
# The hosts: containers that boot Debian with systemd. Host mN has the address 10.0.0.1N, and its files are in mN/root.
# PIDs are those of the scenario's namespace, which contains every host's processes and no others.
: "${image:?}" "${work:?}"

# The PID of each running host's systemd.
declare -A init=()
nspawn_options=()

not() { if "$@"; then return 1; fi; }

# Repeats a command until it succeeds: within SECONDS COMMAND...
within() {
    local deadline=$((SECONDS + $1))
    until "${@:2}" >log 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out after $1 s: ${*:2}" >>log; return 1; }
        sleep 0.2
    done
}
eventually() { within 60 "$@"; }

# Runs a shell command as root on a host: on HOST COMMAND...
on() (
    local cgroup=/sys/fs/cgroup/$1/payload/commands
    mkdir -p "$cgroup"
    echo 0 >"$cgroup/cgroup.procs"
    exec timeout --kill-after 5 120 nsenter --target "${init[$1]}" --all --root --wdns=/root \
        env -i HOME=/root LC_ALL=C.UTF-8 PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive bash -ec "${*:2}" </dev/null
)

on_all() {
    local host
    for host in m1 m2 m3; do on $host "$@" || return; done >log 2>&1
}

# Writes standard input to a file on the hosts: put PATH [HOST...]
put() {
    local text host
    text=$(cat)
    [ $# -gt 1 ] || set -- "$1" m1 m2 m3
    for host in "${@:2}"; do install -Dm644 /dev/stdin "$host/root$1" <<<"$text"; done
}

# Prints the PIDs of a host's processes that match the arguments of pgrep: processes HOST ARGUMENT...
processes() { pgrep --ns "${init[$1]}" --nslist net "${@:2}" 2>/dev/null; }

# Sends a signal to those processes, and fails if there are none: signal SIGNAL HOST ARGUMENT...
signal() {
    local pids
    pids=$(processes "${@:2}")
    # A short-lived process may have ended since.
    xargs kill -s "$1" <<<"$pids" 2>/dev/null || true
}

create_network() {
    ip link set lo up
    # A bridge without an address of its own changes it whenever a port comes or goes.
    ip link add lan address 02:00:00:00:00:01 up type bridge
    ip address add 10.0.0.1/24 dev lan
}

create_root() {
    local host=$1 root=$1/root
    mkdir -p "$host"/{root,upper,work}
    mount -t overlay none -o "lowerdir=$image,upperdir=$host/upper,workdir=$host/work" "$root"
    echo "$host" | tee "$root/etc/hostname" >"$root/var/www/html/index.html"
    echo "127.0.0.1 localhost $host" >"$root/etc/hosts"
    truncate -s0 "$root"/etc/{machine-id,resolv.conf,apt/sources.list}
    # A scenario enables the daemons that it needs.
    rm -f "$root"/etc/systemd/system/*.wants/{nginx,haproxy,redis,postgresql,podman,apt-daily,e2scrub,fstrim}*
}

find_init() {
    init[$1]=$(cat "/sys/fs/cgroup/$1/payload/init.scope/cgroup.procs") && [[ ${init[$1]} =~ ^[0-9]+$ ]]
}
booted() { [[ $(on "$1" systemctl is-system-running) =~ running|degraded ]]; }
powered_off() { grep -q 'populated 0' "/sys/fs/cgroup/$1/cgroup.events"; }

power_on() {
    local host
    for host; do
        [ -d "$host" ] || create_root "$host"
        mkdir "/sys/fs/cgroup/$host"
        ip netns add "$host"
        ip link add "$host" up master lan type veth peer name eth0 address "02:00:00:00:00:1${host#m}" netns "$host"
        printf '%s\n' 'link set lo up' 'link set eth0 up' "address add 10.0.0.1${host#m}/24 dev eth0" | ip -n "$host" -batch -
        (
            echo 0 >"/sys/fs/cgroup/$host/cgroup.procs"
            exec setsid --fork systemd-nspawn --quiet --boot --directory "$host/root" --machine "$host" --register=no \
                --keep-unit --link-journal=no --resolv-conf=off --console=passive --capability CAP_NET_ADMIN,CAP_IPC_LOCK \
                --network-namespace-path "/run/netns/$host" "${nspawn_options[@]}"
        ) >"$host/console" 2>&1
    done
    for host; do
        eventually find_init "$host"
        eventually booted "$host"
    done
}

# Waits until a host's processes have ended, and discards its network state.
await_power_off() {
    eventually powered_off "$1"
    unset "init[$1]"
    ip link delete "$1"
    ip netns delete "$1"
    find "/sys/fs/cgroup/$1" -depth -type d -delete
}

cut_power() {
    # The link goes first, because a machine without power does not close its connections.
    ip link set "$1" down
    echo 1 >"/sys/fs/cgroup/$1/cgroup.kill"
    await_power_off "$1"
}

# Gives the hosts that boot later one empty disk, at the given path.
share_disk() {
    local device
    truncate -s 64M disk
    device=$(losetup --find --show disk)
    # The kernel detaches a device that is still open as soon as it is closed, which is when the scenario ends.
    exec 9<"$device"
    losetup --detach "$device"
    nspawn_options+=(--bind "$device:$1")
}
