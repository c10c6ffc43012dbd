# shellcheck shell=bash
# The other keys and commands of a server, with a unit in place of a command.

workers() { processes "$1" --full 'nginx: worker'; }
replaced() { main_pid "$1" "$2" | grep -vx "$3"; }

scenario_commands() {
    local pid before
    start_cluster 10s
    observe nginx
    apply nginx "${nginx_spec[@]:?}" 'candidates = ["m1", "m2"]'
    eventually serves nginx m1
    pid=$(main_pid m1 nginx)
    [ "$(field nginx pid)" = "$pid" ]

    prints 'Started nginx' lw server logs nginx
    prints 'nginx.*m2' lw whatif machine m1 down
    prints '^nginx$' lw server exec nginx -- cat "/proc/$pid/comm"
    ok "logs, whatif and exec"

    before=$(workers m1)
    lw server reload nginx >log 2>&1
    eventually not prints "^${before%%$'\n'*}$" workers m1
    [ "$(main_pid m1 nginx)" = "$pid" ]
    cp m1/root/etc/nginx/nginx.conf .
    echo nonsense >>m1/root/etc/nginx/nginx.conf
    not lw server reload nginx >log 2>&1
    cp nginx.conf m1/root/etc/nginx
    ok "reload replaces the workers, and reports a failure"

    lw server suspend nginx --yes >log 2>&1
    eventually grep 'frozen 1' "$(cgroup_of m1 nginx)/cgroup.events"
    not get 10.0.0.50
    lw server resume nginx >log 2>&1
    eventually serves nginx m1
    [ "$(main_pid m1 nginx)" = "$pid" ]
    ok "suspend and resume"

    on m1 'systemctl reload nginx && systemctl restart nginx'
    sleep 3
    eventually serves nginx m1
    [ "$(failures nginx)" = 0 ]
    ok "systemctl reload and restart are no failures"

    on m1 systemctl stop nginx
    eventually prints '^1$' failures nginx
    eventually serves nginx m1
    signal KILL m1 --exact nginx
    eventually prints '^2$' failures nginx
    eventually serves nginx m1
    ok "systemctl stop and a crash are failures, and the unit restarts in place"

    pid=$(main_pid m1 nginx)
    lw server restart nginx --yes >log 2>&1
    eventually replaced m1 nginx "$pid"
    lw server kill nginx --yes >log 2>&1
    [ -z "$(hosts_of nginx)" ]
    lw server start nginx >log 2>&1
    eventually serves nginx m1
    ok "restart, kill and start"

    apply nginx "${nginx_spec[@]}" 'candidates = ["m1", "m2"]' 'restart = { in_place = 0 }'
    rm m1/root/var/www/html/*
    eventually serves nginx m2
    ok "a failing check moves the unit"

    on m2 systemctl restart nginx
    within 15 prints "^$(main_pid m2 nginx)$" field nginx pid
    ok "the server shows the unit's new main process"
}

scenario_environment() {
    local pid
    start_cluster 10s
    sleeper | add_unit app.service
    # shellcheck disable=SC2016
    local value='two words, 100% "$quoted" \n'
    apply app 'unit = "app.service"' 'candidates = ["m1"]' "env = { GREETING = '$value' }"
    eventually runs app app m1
    pid=$(main_pid m1 app)
    on m1 cat "/proc/$pid/environ" | tr '\0' '\n' >log
    grep -qxF "GREETING=$value" log
    grep -qx "LEASEWARD_TOKEN=$(field app token)" log
    ok "env and the fencing token reach the unit"

    apply app 'unit = "app.service"' 'candidates = ["m1"]' 'env = { GREETING = "new" }'
    eventually replaced m1 app "$pid"
    on m1 grep -qzx GREETING=new "/proc/$(main_pid m1 app)/environ"
    ok "a change of env restarts it"

    sleeper | add_unit next.service
    not apply app 'unit = "next.service"' 'candidates = ["m1"]'
    grep -q 'server stop app' log
    lw server stop app --yes >log 2>&1
    lw server apply -f app.toml >log 2>&1
    lw server start app >log 2>&1
    eventually runs app next m1
    eventually not guarded m1 app
    not has_processes m1 app
    ok "a change of unit needs a stop, and removes the old unit's drop-in"
}

scenario_postgresql() {
    local unit=postgresql@${postgresql_version:?}-main query="runuser -u postgres -- psql -h /run/postgresql -Atc"
    share_disk /dev/mapper/db
    start_cluster 5s
    on m1 'mkfs.ext4 -q /dev/mapper/db && mount /dev/mapper/db /mnt && cp -a /var/lib/postgresql/. /mnt && umount /mnt'
    on_all 'rm -r /var/lib/postgresql/* && systemctl enable postgresql'
    observe "$unit"
    apply db "unit = \"$unit.service\"" 'candidates = ["m1", "m2", "m3"]' \
        'mounts = [{ device = "/dev/mapper/db", at = "/var/lib/postgresql", type = "ext4" }]' \
        'check = { type = "tcp", address = "127.0.0.1:5432" }'
    eventually runs db "$unit" m1
    on m1 "cd / && $query 'create table kept as select 42'" >log
    ok "a template instance runs on a mounted disk"

    await_guards "$unit"
    on m2 systemctl start postgresql >log 2>&1 || true
    lw server move db --to m2 --yes >log 2>&1
    eventually runs db "$unit" m2
    not on m1 mountpoint -q /var/lib/postgresql
    ok "it moves with the disk"

    cut_power m2
    eventually lw machine confirm-dead m2 --confirm m2 >log 2>&1
    eventually runs db "$unit" m1
    eventually prints '^42$' on m1 "cd / && $query 'table kept'"
    power_on m2
    eventually mentions 'machines 3 connected' lw status
    runs db "$unit" m1 >log
    ok "it keeps its data through a power loss, and the wrapper does not start it at boot"
}

scenario_group() {
    local unit
    start_cluster 5s
    for unit in back front; do
        { sleeper; printf '%s\n' "ExecStartPre=/bin/sh -c 'echo +$unit >>/order'" "ExecStopPost=/bin/sh -c 'echo -$unit >>/order'"; } |
            add_unit $unit.service
    done
    observe back front
    apply back 'unit = "back.service"' 'candidates = ["m1", "m2"]'
    apply front 'unit = "front.service"' 'with = "back"' 'after = ["back"]'
    eventually runs front front m1
    lw server move front --to m2 --yes >log 2>&1
    eventually runs front front m2
    runs back back m2 >log
    prints '^\+back \+front -front -back$' xargs -a m1/root/order
    prints '^\+back \+front$' xargs -a m2/root/order
    ok "a group moves together, and starts and stops in order"

    cut_power m2
    eventually runs front front m1
    runs back back m1 >log
    ok "it fails over together"
}

publish_site() {
    echo "server { listen 80; return 200 $1; }" | put /root/sites/default m1
    lw config publish sites --from sites >log 2>&1
}

scenario_config() {
    local pid
    start_cluster 10s
    on_all 'rm /etc/nginx/sites-enabled/*
        echo "include /var/lib/leaseward/agent/config/sites/*;" >/etc/nginx/conf.d/sites.conf'
    lw config policy sites --file /usr/share/leaseward/examples/nginx-policy.toml >log 2>&1
    lw config policy sites directory= >log 2>&1
    publish_site one
    apply nginx "${nginx_spec[@]:?}" 'candidates = ["m1", "m2"]' 'config = ["sites"]'
    eventually prints '^one$' get 10.0.0.50
    eventually runs nginx nginx m1
    pid=$(main_pid m1 nginx)
    publish_site two
    eventually prints '^two$' get 10.0.0.50
    [ "$(main_pid m1 nginx)" = "$pid" ]
    [ "$(hosts_of nginx)" = m1 ]
    ok "a new config version reloads the unit where it runs"
}

scenario_per_machine() {
    local pid
    start_cluster 5s
    on m1 systemctl start nginx
    on m2 systemctl start nginx
    pid=$(main_pid m2 nginx)
    apply nginx 'unit = "nginx.service"' 'per_machine = true'
    for host in m1 m2 m3; do eventually prints '^running$' field nginx.$host status; done
    [ "$(hosts_of nginx)" = 'm1 m2 m3' ]
    [ "$(main_pid m2 nginx)" = "$pid" ]
    ok "each machine starts or adopts an instance"

    observe nginx
    eventually grep 'nginx.service runs on m1 and m2 and m3' overlaps
    stop_observing
    ok "the observer of the other scenarios sees that"

    signal_agent STOP m2
    within 10 not has_processes m2 nginx
    refuses_start m2 nginx
    [ "$(hosts_of nginx)" = 'm1 m3' ]
    signal_agent CONT m2
    eventually prints '^m2$' get 10.0.0.12
    ok "an instance dies with its own lease, and returns with its agent"

    remove nginx
    for host in m1 m2 m3; do eventually not guarded $host nginx; done
    [ -z "$(hosts_of nginx)" ]
    ok "removing the server removes every drop-in"
}
