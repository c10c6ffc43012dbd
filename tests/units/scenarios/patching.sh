# shellcheck shell=bash
# Planned stops, the unit's own timeouts, package upgrades and maintenance mode.
: "${postgresql_version?}"

# Installs a daemon that appends to /saved on SIGTERM, after a pause that /stop-takes may set.
add_store() {
    put /usr/local/bin/store <<'END'
#!/bin/sh
trap 'sleep "$(cat /stop-takes 2>/dev/null || echo 0)"; echo "$1" >>/saved; exit 0' TERM
while :; do sleep 0.1; done
END
    on_all chmod +x /usr/local/bin/store
    printf '%s\n' '[Service]' 'ExecStart=/usr/local/bin/store store' 'KillMode=mixed' | add_unit store.service
    printf '%s\n' '[Unit]' 'Requires=store.service' 'After=store.service' '[Service]' 'ExecStart=/usr/local/bin/store worker' \
        'KillMode=mixed' '[Install]' 'WantedBy=store.service' | add_unit worker.service
    on_all systemctl enable worker
}

# Asserts that both daemons have saved, in order, and run elsewhere without a failure: saved_on HOST
saved_on() {
    prints '^worker store$' xargs -a "$1/root/saved"
    rm "$1/root/saved"
    eventually runs store store "m[^${1#m}]"
    [ "$(failures store)" = 0 ]
}

run_store_on() {
    move store "$1"
    eventually runs store store "$1"
    eventually has_processes "$1" worker
    rm -f m{1,2,3}/root/saved
}

scenario_planned_stops() {
    local began
    start_cluster 60s
    add_store
    observe store worker
    # A stop that is not passed on would take this long.
    apply store 'unit = "store.service"' 'candidates = ["m1", "m2", "m3"]' 'stop_grace = "100s"'
    use_console m3

    run_store_on m1
    lw machine drain m1 -m test --yes >log 2>&1
    saved_on m1
    lw machine resume m1 >log 2>&1
    ok "a drain is graceful"

    run_store_on m1
    began=$SECONDS
    on m1 systemctl stop leaseward-shutdown leaseward
    [ $((SECONDS - began)) -lt 50 ]
    saved_on m1
    on m1 systemctl start leaseward
    eventually whole
    ok "so is the hand-over"

    run_store_on m1
    reboot_host m1
    saved_on m1
    ok "so is a shutdown"

    run_store_on m1
    on m1 apt-get remove --yes leaseward >log 2>&1
    saved_on m1
    ok "so is the removal of the package"
}

scenario_timeouts() {
    start_cluster 10s
    add_store
    put /usr/local/bin/recover <<'END'
#!/bin/sh
echo start >>/starts
if [ -e /crashed ]; then sleep 65; rm /crashed; fi
systemd-notify --ready
exec sleep infinity
END
    on_all chmod +x /usr/local/bin/recover
    printf '%s\n' '[Service]' 'Type=notify' 'NotifyAccess=all' 'TimeoutStartSec=900' 'ExecStart=/usr/local/bin/recover' | add_unit db.service
    apply db 'unit = "db.service"' 'candidates = ["m1"]' 'start_timeout = "60s"'
    grep -q 'warning.*start_timeout.*TimeoutStartSec=900s' log
    eventually mentions 'start_timeout.*TimeoutStartSec=900s' lw status
    mentions 'start_timeout.*TimeoutStartSec=900s' lw machine check
    apply db 'unit = "db.service"' 'candidates = ["m1"]'
    not grep -q warning log
    ok "apply, status and machine check warn of a timeout that is shorter than the unit's"

    apply store 'unit = "store.service"' 'candidates = ["m2"]'
    on m2 'systemctl stop worker && rm /saved && echo 35 >/stop-takes'
    on m1 'touch /crashed && : >/starts && systemctl kill --signal KILL db'
    lw server stop store --yes >log 2>&1
    grep -qx store m2/root/saved
    within 90 test ! -e m1/root/crashed
    eventually runs db db m1
    [ "$(wc -l <m1/root/starts)" = 1 ]
    ok "without them, a stop of 35 s and a recovery of 65 s are not killed"

    lw server start store >log 2>&1
    echo 1000 >m2/root/stop-takes
    lw server stop store --yes --no-wait >log 2>&1
    eventually prints '^deactivating$' property m2 worker ActiveState
    signal_agent STOP m2
    within 15 not has_processes m2 store
    within 5 not has_processes m2 worker
    ok "the lease's deadline still ends a slow stop"
}

# Builds a package that stops its daemon until the file /unpacked exists: build_package VERSION POSTINST
build_package() {
    local root=m1/root/root/db$1
    printf '%s\n' '#!/bin/sh' "echo $1 >>/versions" 'exec sleep infinity' | install -D /dev/stdin "$root/usr/bin/db"
    printf '%s\n' '[Service]' 'ExecStart=/usr/bin/db' | install -Dm644 /dev/stdin "$root/usr/lib/systemd/system/db.service"
    printf '%s\n' 'Package: db' "Version: $1" 'Architecture: all' 'Maintainer: none' 'Description: test' |
        install -Dm644 /dev/stdin "$root/DEBIAN/control"
    printf '%s\n' '#!/bin/sh' 'systemctl stop db; until rm /unpacked; do sleep 0.1; done 2>/dev/null' | install /dev/stdin "$root/DEBIAN/prerm"
    printf '%s\n' '#!/bin/sh -e' 'systemctl daemon-reload' "$2" | install /dev/stdin "$root/DEBIAN/postinst"
    on m1 dpkg-deb --build "db$1" >log
}

# Installs a version, and holds its unpacking for longer than the health check may fail.
upgrade_to() {
    local dpkg
    on m1 dpkg --install "db$1.deb" >dpkg.log 2>&1 &
    dpkg=$!
    eventually mentions 'stopped while a package manager runs' lw explain server/db
    "${@:2}"
    sleep 2
    not has_processes m1 db
    has_address m1
    touch m1/root/unpacked
    wait $dpkg
    eventually runs db db m1
}

has_address() { mentions 10.0.0.50 ip -n "$1" address; }

scenario_patch_day() {
    local token
    start_cluster 10s
    build_package 1 true
    build_package 2 'systemctl start db'
    build_package 3 true
    on m1 dpkg --install db1.deb >log 2>&1
    apply db 'unit = "db.service"' 'candidates = ["m1"]' 'vips = [{ ip = "10.0.0.50" }]' \
        'check = { type = "command", command = ["systemctl", "is-active", "db"], interval = "200ms" }'
    token=$(field db token)
    upgrade_to 2 true
    upgrade_to 3 on m1 systemctl restart leaseward
    prints '^1 2 3$' xargs -a m1/root/versions
    [ "$(failures db) $(field db token)" = "0 $token" ]
    ok "a package may stop its daemon, also across an agent restart; the new version runs, whether the package starts it or not"

    lw maintenance on -m patching --for 1h --yes >log 2>&1
    eventually test -e "/proc/${init[m1]:?}/root/run/leaseward-lease-db/paused"
    on m1 systemctl stop db
    eventually mentions 'its unit is stopped' lw explain server/db
    has_address m1
    on m1 'cp /usr/bin/db /db && ln -sf /bin/false /usr/bin/db && systemctl start db'
    eventually prints '^failed$' property m1 db ActiveState
    sleep 3
    on m1 'mv /db /usr/bin/db && systemctl start db'
    eventually runs db db m1
    [ "$(failures db) $(field db token)" = "0 $token" ]
    ok "in maintenance mode, the operator stops and starts the unit, also after a failed start"

    signal_agent STOP m1
    within 15 not has_processes m1 db
    refuses_start m1 db
    signal_agent CONT m1
    eventually runs db db m1
    ok "it is still under the fence, and starts again on its own machine once the lease is back"

    on_all systemctl stop leaseward
    within 15 not has_processes m1 db
    on_all systemctl start --no-block leaseward
    eventually runs db db m1
    reboot_host m1
    eventually runs db db m1
    ok "it also starts again after all agents were down, and after a reboot"

    eventually test -e "/proc/${init[m1]}/root/run/leaseward-lease-db/paused"
    on m1 systemctl stop db
    eventually mentions 'its unit is stopped' lw explain server/db
    lw maintenance off >log 2>&1
    eventually runs db db m1
    ok "the end of the maintenance starts a unit that was left stopped"
}

scenario_package_postgresql() {
    local unit=postgresql@$postgresql_version-main pid
    start_cluster 10s
    on_all systemctl enable postgresql
    apply db "unit = \"$unit.service\"" 'candidates = ["m1", "m2"]' 'check = { type = "tcp", address = "127.0.0.1:5432", interval = "200ms" }'
    await_guards_on "$unit" m1 m2
    pid=$(main_pid m1 "$unit")
    for host in m2 m1; do on $host "apt-get install --yes --reinstall /var/cache/postgresql-${postgresql_version}_*.deb" >log 2>&1; done
    eventually runs db "$unit" m1
    pid=$(replaced m1 "$unit" "$pid")
    not prints deleted on m1 readlink "/proc/$pid/exe"
    [ "$(failures db)" = 0 ]
    ok "Debian's PostgreSQL is upgraded in place, and runs the new binary"
}
