# shellcheck shell=bash
# Debian's unmodified nginx, HAProxy and Redis units, through machine faults and package upgrades.

# Each server is named after its unit.
daemons=(nginx haproxy redis-server)
nginx_spec=('unit = "nginx.service"' 'vips = [{ ip = "10.0.0.50" }]' 'check = { type = "http", url = "http://10.0.0.50/" }')

# These succeed if the given host answers at the daemon's floating address.
nginx_answers() { [ "$(get 10.0.0.50)" = "$1" ]; }
haproxy_answers() { [ "$(get 10.0.0.51:8080)" = "$1" ]; }
redis-server_answers() {
    # shellcheck disable=SC2016
    timeout 2 bash -c 'exec 3<>/dev/tcp/10.0.0.52/6379 && printf "CONFIG GET dbfilename\r\nQUIT\r\n" >&3 && cat <&3' | grep -F "$1.rdb"
}

# Whether a daemon runs on one host and answers from there: serves DAEMON [HOST_PATTERN]
serves() { runs "$1" "$1" "${2:-}" && "$1_answers" "$(hosts_of "$1")"; }
main_pids() { for daemon in "${daemons[@]}"; do main_pid "$1" "$daemon"; done; }
no_daemon_on() { not processes "$1" --exact 'nginx|haproxy|redis-server'; }

await_daemons() {
    local daemon
    for daemon in "${daemons[@]}"; do eventually serves "$daemon" "$1"; done
}

# Runs the three daemons on m1, with their units enabled on every host: start_daemons TTL
start_daemons() {
    local host first='candidates = ["m1", "m2", "m3"]'
    start_cluster "$1"
    for host in m1 m2 m3; do
        printf '%s\n' 'frontend name' 'bind :8080' "http-request return content-type text/plain string $host" \
            >>$host/root/etc/haproxy/haproxy.cfg
        printf '%s\n' 'bind 0.0.0.0' 'protected-mode no' "dbfilename $host.rdb" >>$host/root/etc/redis/redis.conf
    done
    on_all systemctl enable "${daemons[@]}"
    observe "${daemons[@]}"
    apply nginx "${nginx_spec[@]}" "$first"
    apply haproxy 'unit = "haproxy.service"' 'vips = [{ ip = "10.0.0.51" }]' "$first"
    apply redis-server 'unit = "redis-server.service"' 'vips = [{ ip = "10.0.0.52" }]' "$first"
    await_daemons m1
    for daemon in "${daemons[@]}"; do await_guards "$daemon"; done
    use_console m3
}

runbooks_are_installed() {
    local url='s|.*runbook_url: file://\(.*\)#|\1 |p' rules page anchor found=0
    rules=$(on m1 cat /usr/share/leaseward/monitoring/alerts.yml)
    while read -r page anchor; do
        on m1 "grep -qix '## $anchor' $page" </dev/null
        found=$((found + 1))
    done < <(sed -n "$url" <<<"$rules")
    [ $found = "$(grep -c -e '- alert:' <<<"$rules")" ]
    ok "the package has the runbook of each alert"
}

scenario_short() {
    local before
    start_cluster 5s
    runbooks_are_installed
    before=$(on m1 systemctl cat nginx)
    observe nginx
    apply nginx "${nginx_spec[@]}" 'candidates = ["m1", "m2", "m3"]'
    eventually serves nginx m1
    ok "the stock nginx unit answers at a floating address"

    await_guards nginx
    refuses_start m2 nginx
    ok "a start by hand on a standby is refused"

    signal_agent STOP m1
    signal STOP m1 --exact nginx
    within 15 not processes m1 --exact nginx
    use_console m3
    eventually serves nginx 'm[23]'
    signal_agent CONT m1
    ok "a frozen nginx dies with the lease of its hung agent, and fails over"

    remove nginx
    for host in m1 m2 m3; do
        eventually test ! -e "$(dirname "$(drop_in $host nginx)")"
        eventually not guarded $host nginx
        [ "$(on $host systemctl cat nginx)" = "$before" ]
    done
    [ -z "$(hosts_of nginx)" ]
    on m1 systemctl start nginx
    [ "$(get 10.0.0.11)" = m1 ]
    ok "removing the server leaves the unit as it was"
}

scenario_power_loss() {
    start_daemons 5s
    cut_power m1
    await_daemons 'm[23]'
    ok "the daemons fail over"

    power_on m1
    eventually whole
    no_daemon_on m1
    await_daemons 'm[23]'
    ok "their enabled units do not start at boot"
}

scenario_partition() {
    start_daemons 5s
    ip link set m1 nomaster
    await_daemons 'm[23]'
    no_daemon_on m1
    for daemon in "${daemons[@]}"; do refuses_start m1 "$daemon"; done
    ok "the daemons end on the isolated machine, cannot be started there, and fail over"

    ip link set m1 master lan
    eventually whole
    for daemon in "${daemons[@]}"; do move "$daemon" m1; done
    await_daemons m1
    ok "they can move back"
}

scenario_hung_agent() {
    start_daemons 5s
    signal_agent STOP m1
    await_daemons 'm[23]'
    no_daemon_on m1
    for daemon in "${daemons[@]}"; do refuses_start m1 "$daemon"; done
    ok "the daemons end, cannot be started by hand, and fail over"

    signal_agent CONT m1
    eventually whole
    for daemon in "${daemons[@]}"; do move "$daemon" m1; done
    await_daemons m1
    ok "they can move back"
}

scenario_reboot() {
    local began
    # A failover within this lease can only be a hand-over.
    start_daemons 60s
    printf 'SET kept yes\r\nQUIT\r\n' >/dev/tcp/10.0.0.52/6379
    began=$SECONDS
    on m1 systemctl reboot || true
    await_power_off m1
    await_daemons 'm[23]'
    [ $((SECONDS - began)) -lt 35 ]
    grep -qa kept m1/root/var/lib/redis/m1.rdb
    for daemon in "${daemons[@]}"; do [ "$(failures "$daemon")" = 0 ]; done
    ok "a reboot stops the daemons gracefully, and hands them over without a failure"

    power_on m1
    eventually whole
    no_daemon_on m1
    ok "their enabled units do not start at boot"

    for daemon in "${daemons[@]}"; do move "$daemon" m2; done
    await_daemons m2
    began=$SECONDS
    on m2 systemctl poweroff || true
    await_power_off m2
    await_daemons 'm[13]'
    [ $((SECONDS - began)) -lt 35 ]
    ok "a power-off hands them over too"
}

scenario_upgrade() {
    local before reinstall='apt-get install --yes --reinstall'
    local archives='/var/cache/{nginx,haproxy,redis-server}_*.deb'
    start_daemons 20s
    before=$(main_pids m1)
    on m2 "$reinstall $archives" >log 2>&1
    no_daemon_on m2
    [ "$(main_pids m1)" = "$before" ]
    for daemon in "${daemons[@]}"; do refuses_start m2 "$daemon"; done
    ok "an upgrade of the daemons succeeds on a standby, and starts none"

    on m1 "$reinstall $archives" >log 2>&1
    await_daemons m1
    # The agent needs a moment to see a failure.
    sleep 3
    await_daemons m1
    for daemon in "${daemons[@]}"; do [ "$(failures "$daemon")" = 0 ]; done
    ok "on the active machine it is no failure"

    before=$(main_pids m1)
    on m1 systemctl restart leaseward
    on m1 "$reinstall ./leaseward.deb" >log 2>&1
    on m1 'systemctl daemon-reload && systemctl daemon-reexec'
    # Longer than the lease, which only the new agent can have renewed.
    sleep 22
    await_daemons m1
    [ "$(main_pids m1)" = "$before" ]
    ok "an agent restart, an upgrade of Leaseward and a restart of systemd keep the main processes"

    signal_agent STOP m1
    signal STOP m1 --exact 'nginx|haproxy|redis-server'
    within 25 no_daemon_on m1
    await_daemons 'm[23]'
    ok "the fence still works after all of these"
}
