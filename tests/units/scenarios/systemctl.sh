# shellcheck shell=bash
# Timers and `leaseward run` reach systemd from their PID namespace. Servers do not.

# Runs a script as a timer and under `leaseward run`. It must restart idle.service each time.
restarts_idle() {
    local before command
    printf '%s\n' '#!/bin/sh -e' "$1" | put /usr/local/bin/job m1
    on m1 chmod +x /usr/local/bin/job
    for command in 'timer run job' 'run --lease job --ttl 30s -- /usr/local/bin/job'; do
        before=$(main_pid m1 idle)
        on m1 "leaseward $command" >log 2>&1
        [ "$(main_pid m1 idle)" != "$before" ]
    done
}

scenario_systemctl() {
    start_cluster 30s
    printf '%s\n' '[Unit]' 'StartLimitIntervalSec=0' '[Service]' 'ExecStart=/bin/sleep infinity' | add_unit idle.service m1
    on m1 systemctl start idle
    printf '%s\n' 'cron = "0 3 1 1 *"' 'command = ["/usr/local/bin/job"]' 'candidates = ["m1"]' | put /root/job.toml m1
    on m1 leaseward timer apply -f job.toml >log 2>&1

    restarts_idle 'systemctl restart idle'
    restarts_idle 'service idle restart'
    restarts_idle 'env -i /usr/bin/systemctl restart idle'
    ok "a timer and \`run\` restart a unit, also without their variables"

    restarts_idle 'systemctl daemon-reexec; until systemctl restart idle; do sleep 1; done'
    ok "they do so after systemd has replaced its socket"

    apply outside 'command = ["/bin/sh", "-c", "systemctl stop idle; echo $? >/root/code; exec sleep infinity"]' \
        'candidates = ["m1"]'
    eventually prints '^1$' cat m1/root/root/code
    has_processes m1 idle
    ok "a server cannot control a unit"

    on m1 'systemctl mask --now dbus.socket dbus.service; rm -f /run/dbus/system_bus_socket' >log 2>&1
    restarts_idle 'systemctl restart idle'
    ok "a timer and \`run\` need no D-Bus"
}
