# shellcheck shell=bash
# What keeps a unit from starting without the lease, and which units and running instances `apply` accepts.

sleeper() { printf '%s\n' '[Service]' 'ExecStart=/bin/sleep infinity'; }

scenario_indirect_starts() {
    start_cluster 10s
    sleeper | add_unit app.service
    printf '%s\n' '[Socket]' 'ListenStream=9000' | add_unit app.socket
    printf '%s\n' '[Timer]' 'OnActiveSec=0' 'AccuracySec=1ms' | add_unit app.timer
    { printf '%s\n' '[Unit]' 'Wants=app.service' 'After=app.service'; sleeper; } | add_unit wants.service
    { printf '%s\n' '[Unit]' 'Requires=app.service' 'After=app.service'; sleeper; } | add_unit requires.service
    observe app
    apply app 'unit = "app.service"' 'candidates = ["m1", "m2"]'
    eventually runs app app m1
    eventually guarded m2 app

    on m2 systemctl start wants
    not on m2 systemctl start requires 2>log
    on m2 systemctl start app.timer
    not on m2 systemctl restart app 2>log
    ok "Wants=, Requires=, a timer and a restart start nothing on a standby"

    on m2 systemctl start app.socket
    not get 10.0.0.12:9000
    runs app app m1 >log
    ok "nor does a connection to the unit's socket"

    lw server move app --to m2 --yes >log 2>&1
    eventually runs app app m2
    refuses_start m1 app
    ok "the unit can move to that standby, and then cannot start where it was"

    lw server stop app --yes >log 2>&1
    refuses_start m2 app
    ok "the unit of a stopped server cannot start"

    not guarded m3 app
    apply app 'unit = "app.service"' 'candidates = ["m1", "m3"]'
    eventually guarded m3 app
    ok "a new candidate gets the drop-in"
}

scenario_removal() {
    start_cluster 10s
    echo '[Unit]' | put /etc/systemd/system/haproxy.service.d/local.conf
    apply nginx 'unit = "nginx.service"' 'candidates = ["m1", "m2", "m3"]'
    await_guards nginx
    cut_power m3
    remove nginx
    within 15 not guarded m2 nginx
    power_on m3
    eventually test ! -e "$(drop_in m3 nginx)"
    eventually on m3 'systemctl start nginx && systemctl stop nginx'
    ok "a machine that was down removes the drop-in once it is back"

    for daemon in nginx haproxy; do
        apply $daemon "unit = \"$daemon.service\"" 'candidates = ["m1", "m2", "m3"]'
        await_guards $daemon
    done
    on m3 apt-get remove --yes leaseward >log 2>&1
    refuses_start m3 nginx
    ok "removing the package keeps the drop-in"

    on m3 apt-get purge --yes leaseward >log 2>&1
    [ "$(cd m3/root/etc/systemd/system && echo {nginx,haproxy}.service.d/*)" = 'nginx.service.d/* haproxy.service.d/local.conf' ]
    [ ! -e m3/root/etc/systemd/system/nginx.service.d ]
    on m3 systemctl start nginx haproxy
    ok "a purge removes it, and keeps other drop-ins"
}

scenario_adoption() {
    local pid
    start_cluster 5s
    on m2 systemctl start nginx
    pid=$(main_pid m2 nginx)
    observe nginx
    apply nginx "${nginx_spec[@]:?}" 'candidates = ["m1", "m2", "m3"]'
    eventually serves nginx m2
    [ "$(main_pid m2 nginx)" = "$pid" ]
    ok "a unit that runs on one candidate is adopted there"

    signal_agent STOP m2
    signal STOP m2 --exact nginx
    eventually serves nginx m1
    signal_agent CONT m2
    eventually whole
    ok "the adopted unit has a fence"

    on m2 systemctl start redis-server
    on m3 systemctl start redis-server
    pid=$(main_pid m3 redis-server)
    not apply redis 'unit = "redis-server.service"' 'candidates = ["m1", "m2", "m3"]'
    grep -q 'm2.*m3.*systemctl stop redis-server' log
    lw server apply -f redis.toml --force --no-wait >log 2>&1
    eventually mentions 'systemctl stop redis-server' lw explain server/redis
    grep -q m2 log
    grep -q m3 log
    mentions 'systemctl stop redis-server' lw status
    sleep 3
    [ "$(hosts_of redis-server)" = 'm2 m3' ]
    ok "if it runs on two, apply says where to stop it; with --force, both keep running and the server waits"

    on m2 systemctl stop redis-server
    eventually runs redis redis-server m3
    [ "$(main_pid m3 redis-server)" = "$pid" ]
    ok "once one is stopped, the other is adopted"

    on m2 systemctl start haproxy
    pid=$(main_pid m2 haproxy)
    not apply haproxy 'unit = "haproxy.service"' 'grace = "1s"' 'mounts = [{ device = "none", at = "/srv/data", type = "tmpfs" }]'
    lw server apply -f haproxy.toml --force --no-wait >log 2>&1
    eventually mentions 'systemctl stop haproxy' lw explain server/haproxy
    remove haproxy
    eventually not guarded m2 haproxy
    [ "$(hosts_of haproxy)" = m2 ]
    [ "$(main_pid m2 haproxy)" = "$pid" ]
    ok "a server with mounts adopts nothing, and its removal leaves the instance running"
}

# Asserts that `apply` refuses a unit with a matching message, and that `machine check` agrees: refused UNIT PATTERN
refused() {
    not apply bad "unit = \"$1\""
    grep -qE "$2" log
    fails_with "$2" lw machine check -f bad.toml
    not lw server get bad 2>log
}

scenario_validation() {
    local key
    start_cluster 10s
    on_all 'systemctl mask haproxy && systemctl enable redis-server'
    refused absent.service 'absent.service.*(not found|not installed|missing|does not exist)'
    refused haproxy.service 'haproxy.service.*masked'
    refused redis.service 'redis-server.service'
    refused postgresql.service "postgresql@${postgresql_version:?}-main.service"
    not prints . find m{1,2,3}/root/etc/systemd -name 'zz-leaseward*'
    ok "a missing unit, a masked one, an alias and an empty wrapper are refused"

    for key in 'user = "redis"' 'cwd = "/srv"' 'env_file = "/etc/default/nginx"' 'limits = { processes = 9 }' \
        'type = "forking"' 'stop = ["/bin/true"]' 'stop_signal = "SIGINT"' 'command = ["/bin/true"]'; do
        not apply bad 'unit = "nginx.service"' "$key"
        grep -q "${key%% *}" log
    done
    ok "so are the keys that the unit decides"

    sleeper | add_unit rare.service m2
    apply rare 'unit = "rare.service"' 'candidates = ["m1", "m2"]'
    grep -qi 'warning.*m1' log
    eventually runs rare rare m2
    not lw server move rare --to m1 --yes >log 2>&1
    mentions 'rare.service' lw explain server/rare
    fails_with rare.service lw machine check
    ok "a candidate that lacks the unit causes a warning, and is not eligible"

    sleeper | add_unit rare.service m1
    eventually lw server move rare --to m1 --yes
    eventually runs rare rare m1
    ok "it becomes eligible once the unit is installed"

    printf '%s\n' '#!/bin/sh' 'exec sleep infinity' | put /usr/local/bin/docker
    on_all 'cd /usr/local/bin && chmod +x docker && cp docker virsh && cp docker podman'
    for key in 'docker run image' 'virsh start guest' 'podman run image'; do
        printf '%s\n' '[Service]' "ExecStart=/usr/local/bin/$key" | add_unit "${key%% *}-app.service"
        apply "${key%% *}" "unit = \"${key%% *}-app.service\""
        grep -qi 'warning.*fence' log
    done
    ok "a unit that hands its work to Docker, libvirt or another cgroup causes a warning"
}

scenario_unprivileged_agent() {
    start_cluster 10s
    printf '%s\n' '[Service]' 'User=nobody' 'RuntimeDirectory=leaseward' | put /etc/systemd/system/leaseward.service.d/user.conf m2
    on m2 'systemctl stop leaseward && chown -R nobody /etc/leaseward /var/lib/leaseward /run/leaseward
        systemctl daemon-reload && systemctl start leaseward'
    eventually whole
    apply nginx 'unit = "nginx.service"' 'candidates = ["m2", "m3"]'
    eventually runs nginx nginx m3
    mentions 'm2.*root' lw explain server/nginx
    ok "an agent without root is not eligible, and explain says why"
}

scenario_dependents() {
    local unit
    start_cluster 5s
    put /usr/local/bin/app <<'END'
#!/usr/bin/perl
$ENV{LISTEN_FDS} && open(my $listener, "+<&=3") or die "no socket was passed\n";
while (accept(my $client, $listener)) { sysread($client, my $request, 999); print $client "HTTP/1.0 200 OK\r\n\r\nhello\n"; close $client }
END
    printf '%s\n' '[Unit]' 'Wants=helper.service' '[Service]' 'ExecStart=/usr/local/bin/app' '[Install]' 'WantedBy=multi-user.target' | add_unit app.service
    printf '%s\n' '[Socket]' 'ListenStream=9000' '[Install]' 'WantedBy=sockets.target' | add_unit app.socket
    sleeper | add_unit helper.service
    add_stubborn_unit part.service
    printf '%s\n' '[Unit]' 'PartOf=app.service' '[Service]' 'TimeoutStopSec=2' '[Install]' 'WantedBy=app.service' | put /etc/systemd/system/part.service.d/app.conf
    { printf '%s\n' '[Unit]' 'Requires=part.service' '[Install]' 'WantedBy=multi-user.target'; sleeper; } | add_unit indirect.service
    printf '%s\n' '[Unit]' 'Requires=app.service' '[Install]' 'WantedBy=multi-user.target' | add_unit stack.target
    { printf '%s\n' '[Unit]' 'Requires=app.service' '[Install]' 'WantedBy=stack.target'; sleeper; } | add_unit worker.service
    on_all 'chmod +x /usr/local/bin/app && systemctl enable app part indirect stack.target worker && systemctl enable --now app.socket'

    on m3 systemctl start part
    apply app 'unit = "app.service"' 'candidates = ["m1", "m2", "m3"]'
    grep -q 'warning.*helper.service.*PartOf=app.service' log
    eventually mentions 'without the lease on m3.*systemctl stop part.service' lw status
    on m3 systemctl stop part
    ok "apply warns of a service that nothing stops, and status of a dependent that already runs"

    observe app part indirect worker
    eventually prints hello get 10.0.0.11:9000
    eventually has_processes m1 indirect
    await_guards app
    reboot_host m3
    on m3 systemctl start part indirect app.socket
    for unit in app part indirect; do [ "$(hosts_of $unit)" = m1 ]; done
    [ "$(property m3 app.socket ActiveState)" = inactive ]
    ok "the socket and the dependents start with the unit, and not on a standby"

    eventually prints '^m1$' hosts_of worker
    on m1 systemctl start stack.target
    lw server restart app --yes >log 2>&1
    eventually prints '^m1$' hosts_of worker
    ok "a dependent returns although its target has stopped with the unit"

    not get 10.0.0.12:9000
    eventually prints '^failed$' property m2 app.socket ActiveState
    use_console m3
    lw server move app --to m2 --yes >log 2>&1
    eventually prints hello get 10.0.0.12:9000
    for unit in part indirect worker; do eventually prints '^m2$' hosts_of $unit; done
    [ "$(property m1 app.socket ActiveState)" = inactive ]
    ok "they move with it, also to a standby whose socket has failed"

    sleeper | add_unit queue.service
    { printf '%s\n' '[Unit]' 'Requires=app.service queue.service' '[Install]' 'WantedBy=multi-user.target'; sleeper; } | add_unit both.service
    on_all systemctl enable both
    eventually prints zz-leaseward property m2 both DropInPaths
    apply queue 'unit = "queue.service"' 'candidates = ["m2", "m3"]'
    grep -q 'warning.*both.service.*with = "app"' log
    eventually runs queue queue m2
    eventually prints '^m2$' hosts_of both
    await_guards_on queue m2 m3
    move queue m3
    eventually mentions 'm2: both.service.*with = "queue"' lw status
    [ -z "$(hosts_of both)" ]
    move app m3
    eventually prints '^m3$' hosts_of both
    move app m2
    move queue m2
    eventually prints '^m2$' hosts_of both
    eventually not mentions both.service lw status
    on_all systemctl disable --now both
    remove queue
    ok "a dependent of two servers is a problem while they are apart, and returns with either"

    apply app 'unit = "app.service"' 'candidates = ["m1", "m2", "m3"]' 'restart = { in_place = 0 }'
    on m2 systemctl kill --signal KILL app
    for unit in part indirect; do eventually prints '^m1$' hosts_of $unit; done
    ok "they do not outlive its crash"

    { printf '%s\n' '[Unit]' 'BindsTo=app.service'; sleeper; } | add_unit late.service
    on m1 systemctl start late
    eventually prints zz-leaseward property m1 late DropInPaths
    stop_systemd
    signal_agent STOP m1
    for unit in app part indirect late; do within 10 not has_processes m1 $unit; done
    eventually runs app app 'm[23]'
    ok "the fence kills them without systemd, also one that was added during the run"
}

scenario_former_candidate() {
    start_cluster 10s
    on_all systemctl enable nginx
    observe nginx
    apply nginx 'unit = "nginx.service"' 'candidates = ["m1", "m2"]'
    eventually guarded m2 nginx
    apply nginx 'unit = "nginx.service"' 'candidates = ["m1", "m3"]'
    eventually guarded m3 nginx
    reboot_host m2
    refuses_start m2 nginx
    ok "a former candidate does not start the unit at its next boot"

    remove nginx
    eventually not guarded m2 nginx
    ok "its drop-in goes with the server"
}
