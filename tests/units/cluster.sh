# shellcheck shell=bash
# A Leaseward cluster on the hosts, and assertions about its servers and units.
: "${scenario:?}" "${package:?}" "${repository:?}" "${image:?}"

# shellcheck disable=SC2034
postgresql_version=$(ls "$image/usr/lib/postgresql" 2>/dev/null || true)

# The host on which `lw` runs.
console=m1
use_console() { console=$1; }

# Reports a passed step, unless the observer has seen two instances.
ok() {
    [ ! -s overlaps ]
    [ -z "${observer:-}" ] || kill -0 "$observer"
    echo "ok      $scenario, $SECONDS s: $*"
}

lw() { on "$console" "leaseward ${*@Q}"; }
field() { lw server get "$1" -o "field=.$2"; }
failures() { lw server get "$1" -o json | python3 -c 'import json, sys; print(len(json.load(sys.stdin)["failures"]))'; }

# These match a pattern against the output of a command that succeeds, fails, or does either.
prints() { "${@:2}" >log 2>&1 && grep -qE -- "$1" log; }
fails_with() { not "${@:2}" >log 2>&1 && grep -qE -- "$1" log; }
mentions() { "${@:2}" >log 2>&1 || true; grep -qE -- "$1" log; }

whole() { mentions 'all 3 voters up' lw status; }
signal_agent() { signal "$1" "$2" --full '^/usr/bin/leaseward agent --config'; }

# The shim's children have its command line, but other names: signal_shim SIGNAL HOST SERVER
signal_shim() {
    processes "$2" --exact leaseward | grep -Fxf <(processes "$2" --full "leaseward shim -- $3( |\$)") | xargs kill -s "$1"
}

# Boots the hosts and forms a cluster: start_cluster TTL
start_cluster() {
    local host install installs=()
    power_on m1 m2 m3
    for host in m1 m2 m3; do
        cp "$package" $host/root/root/leaseward.deb
        on $host dpkg --install leaseward.deb >>log 2>&1 &
        installs+=($!)
    done
    for install in "${installs[@]}"; do wait "$install"; done
    form_cluster "$1"
}

# Forms a cluster of the hosts, which have the package: form_cluster TTL
form_cluster() {
    local host ttl=$1 joins
    on m1 leaseward init --machines 3 --lease-ttl "$ttl" >log 2>&1
    mapfile -t joins < <(grep -o 'leaseward join .*--token [^ ]*' log)
    on m2 "${joins[0]} --lease-ttl $ttl" >log 2>&1
    on m3 "${joins[1]} --lease-ttl $ttl" >log 2>&1
    for host in m2 m3; do cp -r m1/root/root/.config $host/root/root; done
    eventually whole
    # The scenarios lose the same machines again and again.
    lw policy set quarantine_losses=0 poison_after=0 >log 2>&1
}

# Applies a server spec: apply NAME LINE...
apply() {
    printf '%s\n' "${@:2}" | put "/root/$1.toml" "$console"
    lw server apply -f "$1.toml" >log 2>&1
}

# Moves a server unless it is already there. A machine that has just returned may not be eligible yet: move NAME HOST
move() { [ "$(field "$1" machine)" = "$2" ] || eventually lw server move "$1" --to "$2" --yes; }

remove() {
    lw server stop "$1" --yes >log 2>&1
    lw server rm "$1" --yes >log 2>&1
}

# Installs standard input as a unit on the hosts: add_unit FILE [HOST...]
add_unit() {
    put "/etc/systemd/system/$1" "${@:2}"
    on_all systemctl daemon-reload
}

# Installs a unit that only SIGKILL ends, and that systemd would start again.
add_stubborn_unit() {
    add_unit "$1" <<'END'
[Service]
ExecStart=/bin/sh -c 'trap "" TERM; setsid sleep infinity & exec sleep infinity'
ExecStop=/bin/sleep infinity
Restart=always
RestartSec=0
TimeoutStopSec=1h
END
}

# In the following, UNIT has no suffix. These read the kernel's state, and need neither systemd nor Leaseward.

# Prints a unit's cgroup: cgroup_of HOST UNIT
cgroup_of() {
    local slice=system.slice
    [[ $2 != *@* ]] || slice+=/system-${2%@*}.slice
    echo "/sys/fs/cgroup/$1/payload/$slice/$2.service"
}
has_processes() { grep -qs 'populated 1' "$(cgroup_of "$1" "$2")/cgroup.events"; }
hosts_of() { for host in m1 m2 m3; do if has_processes "$host" "$1"; then echo "$host"; fi; done | xargs; }

# From now on, `ok` fails if one of the units has had processes on two hosts at once: observe UNIT...
observe() {
    local unit patterns=()
    for unit; do patterns+=("$(cgroup_of '{}' "$unit")"); done
    python3 "$repository/tests/units/observer.py" "${patterns[@]}" >>overlaps 2>&1 &
    observer=$!
}

stop_observing() {
    kill "$observer"
    wait "$observer" || true
    observer=
    : >overlaps
}

property() { on "$1" systemctl show --value --property "$3" "$2"; }
main_pid() { property "$1" "$2" MainPID | grep -vx 0; }
drop_in() { echo "$1/root/etc/systemd/system/$2.service.d/zz-leaseward.conf"; }
guarded() { [[ $(property "$1" "$2" DropInPaths) == *zz-leaseward.conf* ]]; }
refuses_start() { fails_with 'Assertion failed' on "$1" systemctl start "$2" && not has_processes "$1" "$2"; }

await_guards() { await_guards_on "$1" m1 m2 m3; }
await_guards_on() {
    local host
    for host in "${@:2}"; do eventually guarded "$host" "$1"; done
}

reboot_host() {
    on "$1" systemctl poweroff || true
    await_power_off "$1"
    power_on "$1"
    eventually mentions 'machines 3 connected' lw status
}

# Whether Leaseward and the kernel agree that a server runs on just one host: runs SERVER UNIT [HOST_PATTERN]
runs() {
    local host
    host=$(hosts_of "$2")
    echo "$2 has processes on: $host"
    [[ $host =~ ^${3:-m[123]}$ ]] && [ "$(field "$1" status)" = running ] && [ "$(field "$1" machine)" = "$host" ]
}

# Prints a host other than the given one.
other() { if [ "$1" = m1 ]; then echo m2; else echo m1; fi; }

get() { curl --silent --fail --noproxy '*' --max-time 2 "http://$1/"; }
