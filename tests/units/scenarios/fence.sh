# shellcheck shell=bash
# The fence matrix. Each case breaks parts of m1, and the unit must die there before it starts on m2.

# Forms a cluster, and runs a unit on m1 that only SIGKILL ends.
start_stubborn() {
    start_cluster 5s
    add_stubborn_unit stubborn.service
    observe stubborn
    apply stubborn 'unit = "stubborn.service"' 'candidates = ["m1", "m2"]' 'stop_grace = "1s"' 'restart = { cluster = 0 }'
    eventually runs stubborn stubborn m1
    use_console m3
}

# The unit must be gone within the lease and a margin for a loaded machine. It must stay gone without the agent's help,
# also once systemd has seen it die.
fenced() {
    within 10 not has_processes m1 stubborn
    eventually runs stubborn stubborn m2
    kill -s CONT "${init[m1]:?}"
    not on m1 timeout 20 systemctl start stubborn >log 2>&1
    eventually refuses_start m1 stubborn
}

# Repairs m1, and moves the unit back.
recover() {
    on m1 systemctl start leaseward
    signal CONT m1 leaseward
    eventually whole
    move stubborn m1
    eventually runs stubborn stubborn m1
}

kill_agent() {
    on m1 'mkdir -p /run/systemd/system/leaseward.service.d
        printf "[Service]\nRestart=no\n" >/run/systemd/system/leaseward.service.d/no-restart.conf
        systemctl daemon-reload'
    signal_agent KILL m1
}
stop_systemd() { kill -s STOP "${init[m1]:?}"; }
stop_unit_processes() { xargs kill -s STOP <"$(cgroup_of m1 stubborn)/cgroup.procs"; }
freeze_unit() { echo 1 >"$(cgroup_of m1 stubborn)/cgroup.freeze"; }

scenario_fence() {
    start_stubborn

    signal_agent STOP m1
    fenced
    ok "agent stopped; the unit has Restart=always and TimeoutStopSec=1h"
    recover

    kill_agent
    fenced
    ok "agent killed"
    recover

    signal_agent STOP m1
    signal_shim STOP m1 stubborn
    signal STOP m1 --exact leaseward-init
    fenced
    ok "agent, shim and leaseward-init stopped"
    recover

    signal_agent STOP m1
    stop_unit_processes
    fenced
    ok "agent and daemon stopped"
    recover

    signal_agent STOP m1
    freeze_unit
    fenced
    ok "agent stopped, and the daemon in a frozen cgroup"
    recover

    signal_agent STOP m1
    on m1 systemctl freeze stubborn
    fenced
    ok "agent stopped, and the daemon frozen by systemd"
    recover
}

# Each of the two paths must suffice without the other.
scenario_fence_paths() {
    start_stubborn

    stop_systemd
    signal_agent STOP m1
    fenced
    ok "agent and systemd stopped"
    recover

    stop_systemd
    ip link set m1 nomaster
    fenced
    ok "systemd stopped on an isolated machine"
    ip link set m1 master lan
    recover

    signal_agent STOP m1
    signal KILL m1 --exact leaseward-fence
    fenced
    ok "agent stopped, and leaseward-fence killed"
    recover

    signal STOP m1 leaseward
    freeze_unit
    fenced
    ok "every process of Leaseward stopped, and the daemon frozen"
    recover

    signal_agent STOP m1
    signal KILL m1 --exact leaseward-lease
    fenced
    ok "agent stopped, and leaseward-lease killed"
    recover

    # A restart gives the unit a new cgroup.
    on m1 'systemctl restart --no-block stubborn'
    eventually prints '^stop$' property m1 stubborn SubState
    on m1 systemctl kill --signal KILL stubborn
    eventually prints '^running$' property m1 stubborn SubState
    stop_systemd
    signal_agent STOP m1
    fenced
    ok "agent and systemd stopped, after a restart by hand"
    recover

    # The restart is still waiting for the unit to stop when the lease ends.
    on m1 'systemctl restart --no-block stubborn'
    signal_agent STOP m1
    fenced
    ok "agent stopped during a restart by hand"
    recover

    on m1 'systemctl restart --no-block stubborn'
    stop_systemd
    signal_agent STOP m1
    fenced
    ok "agent and systemd stopped during a restart by hand"
    recover

    signal KILL m1 leaseward
    eventually whole
    sleep 6
    eventually runs stubborn stubborn
    ok "every process of Leaseward killed at once"
}

# Without its shim, nothing would kill the unit at the deadline.
scenario_lost_shim() {
    local pid host
    start_stubborn
    pid=$(main_pid m1 stubborn)
    signal_shim KILL m1 stubborn
    within 5 not on m1 kill -0 "$pid"
    eventually runs stubborn stubborn
    ok "a killed shim takes the unit with it, and the agent starts it again"

    host=$(hosts_of stubborn)
    pid=$(main_pid "$host" stubborn)
    signal_shim STOP "$host" stubborn
    within 10 not on "$host" kill -0 "$pid"
    eventually runs stubborn stubborn
    ok "so does a stopped shim, at its deadline"
}

scenario_doctor() {
    start_cluster 10s
    on m1 leaseward doctor --fence >log 2>&1
    grep -E '^\W*unit' log
    not grep -iE '^\W*unit.*(skip|fail)' log
    eventually not prints . on m1 'systemctl list-units --all --no-legend "leaseward-*" | grep -vE "leaseward-(servers|shutdown)"'
    not prints . find m1/root/etc/systemd -name 'zz-leaseward*'
    ok "doctor --fence tests the fence of a unit, and leaves nothing behind"
}
