# shellcheck shell=bash
# The scenarios for the Debian package itself. Sourced by `scenarios`.

# In seconds. The long lease allows for a loaded machine.
lease_ttl=10

# Installs a package, also over the same version: install_on HOST [PACKAGE]
install_on() {
    cp "${2:-leaseward.deb}" "$1/root/root/leaseward.deb"
    on "$1" apt-get install --yes --reinstall ./leaseward.deb >log 2>&1
}

# Forms a cluster with one server on each host: start_cluster PACKAGE m1 [HOST...]
start_cluster() {
    local host token
    for host in "${@:2}"; do
        install_on "$host" "$1"
        if [ "$host" = m1 ]; then
            on m1 leaseward init --lease-ttl ${lease_ttl}s >log 2>&1
        else
            token=$(on m1 leaseward token create "$host" --join --role voter 2>log)
            on "$host" leaseward join 10.0.0.11:7421 --token "$token" --lease-ttl ${lease_ttl}s >log 2>&1
        fi
    done
    [ $# = 2 ] || eventually three_vote m1
    for host in "${@:2}"; do
        # This server prints every second, so it also ends if its output is closed.
        printf '%s\n' 'command = ["/usr/bin/vmstat", "1"]' "candidates = [\"$host\"]" >"m1/root/root/on-$host.toml"
        on m1 leaseward server apply -f "on-$host.toml" >log 2>&1
        eventually servers "$host"
    done
}

# Prints the PID and the fencing token of each host's server.
servers() {
    local host
    for host in "$@"; do
        on "$host" pgrep -x vmstat && on m1 leaseward server get "on-$host" -o field=.token || return
    done
}

lint_package() {
    hash lintian 2>/dev/null || { echo "left out: lint_package needs lintian"; return; }
    TMPDIR=$PWD lintian --allow-root --fail-on error leaseward.deb
    ok "lintian finds no error"
}

directories() {
    local all='/etc/leaseward /etc/leaseward/hooks /var/lib/leaseward' before
    boot m1 m2
    install_on m1
    [ "$(on m1 "stat -c %U:%a $all" | xargs)" = 'root:755 root:755 root:755' ]
    on m1 leaseward init >log 2>&1
    on m1 leaseward backup create monday.lwb >log 2>&1
    on m1 systemctl stop leaseward
    cp m1/root/root/monday.lwb m2/root/root
    install_on m2
    on m2 leaseward backup restore monday.lwb --to /var/lib/leaseward >log 2>&1
    ok "the package creates its directories, and init and restore accept them"

    on m2 'mv /var/lib/leaseward /srv/data && ln -s /srv/data /var/lib/leaseward'
    on m2 "touch /etc/leaseward/hooks/mine && chgrp deploy $all && chmod 750 $all"
    before=$(on m2 "stat -c %N:%G:%a $all /srv/data")
    install_on m2
    on m2 apt-get purge --yes leaseward >log 2>&1
    [ "$(on m2 "stat -c %N:%G:%a $all /srv/data")" = "$before" ]
    ok "an upgrade and a purge keep their modes, groups and symbolic links"
}

# Runs a command on m1 without booting it: unbooted USER COMMAND...
unbooted() (
    echo 0 >"$(mktemp -d /sys/fs/cgroup/m1/XXXXXX)/cgroup.procs"
    exec systemd-nspawn --quiet --as-pid2 --directory m1/root --register=no --keep-unit --link-journal=no \
        --resolv-conf=off --console=pipe --private-network --user "$@" >log 2>&1
)

demo() {
    local user
    create_root m1
    cp leaseward.deb m1/root
    # Only the essential packages, apt and the declared dependencies remain.
    unbooted root bash -ec 'apt-mark showmanual | xargs apt-mark auto
        apt-get install --yes /leaseward.deb
        SUDO_FORCE_REMOVE=yes apt-get autopurge --yes -oAPT::AutoRemove::{Recommends,Suggests}Important=false'
    unbooted root sh -c '! which python3 ip ssh systemctl'
    for user in root deploy; do
        unbooted $user timeout 120 leaseward dev --exit-after-demo
        grep -q 'out of service for .*hello from' log
        ok "the demo runs on a minimal host as $user"
    done
}

# Installs a policy that forbids every action on the units that match a pattern.
forbid() { printf '%s\n' '#!/bin/sh' "case \$1 in $1) exit 101 ;; esac" | install /dev/stdin m1/root/usr/sbin/policy-rc.d; }
units() { on m1 systemctl is-active leaseward{,-shutdown,-servers} | xargs; }
units_are() { [ "$(units || true)" = "$*" ]; }

policy() {
    local before pattern
    boot m1
    forbid '*'
    install_on m1
    units_are inactive inactive inactive
    start_cluster leaseward.deb m1
    before=$(agents m1 && servers m1)
    install_on m1
    [ "$(agents m1 && servers m1)" = "$before" ]
    on m1 leaseward server restart on-m1 --yes >log 2>&1
    eventually servers m1
    ok "policy-rc.d keeps the agent through an upgrade, and that agent can still start servers"

    before=$(agents m1 && servers m1)
    for pattern in '*' leaseward.service; do
        forbid "$pattern"
        on m1 apt-get remove --yes leaseward >log 2>&1
        units_are active active active
        install_on m1
        [ "$(agents m1 && servers m1)" = "$before" ]
    done
    forbid leaseward-servers.service
    on m1 apt-get remove --yes leaseward >log 2>&1
    units_are inactive inactive active
    ok "a removal stops no unit that the policy protects"

    forbid nginx.service
    install_on m1
    on m1 systemctl enable --quiet --now leaseward
    eventually servers m1
    on m1 apt-get remove --yes leaseward >log 2>&1
    not on m1 pgrep -x vmstat
    eventually units_are inactive inactive inactive
    ok "a permitted removal stops the server and every unit"
}

runs_new_binary() {
    local running
    running=$(on "$1" "md5sum </proc/\$(systemctl show --value -p MainPID leaseward)/exe")
    dpkg-deb --info leaseward.deb md5sums | grep -x "${running%% *}  usr/bin/leaseward" >log
}

# Starts the baseline release, upgrades it with a function, and compares the servers: upgrade FUNCTION m1 [HOST...]
upgrade() {
    local hosts=("${@:2}") host before
    boot "${hosts[@]}"
    start_cluster "${baseline:?}" "${hosts[@]}"
    not runs_new_binary m1
    before=$(servers "${hosts[@]}")
    "$@"
    for host in "${hosts[@]}"; do runs_new_binary "$host"; done
    on m1 leaseward version --check-cluster >log 2>&1
    on m1 leaseward node upgrade --finish --yes >log 2>&1
    # A server that no agent has adopted runs until its lease expires.
    sleep $lease_ttl
    diff <(echo "$before") <(servers "${hosts[@]}") >log
    ok "every agent runs the new binary, and every server keeps its PID and token"
}

# The steps of the upgrade guide.
with_apt() {
    local leader host
    leader=$(on m1 leaseward status -o field=.leader)
    for host in $(printf '%s\n' "$@" | sed "/^$leader$/d") "$leader"; do
        if [[ $host == "$leader" && $# -gt 1 ]]; then on m1 leaseward node transfer-leader --yes >log 2>&1; fi
        cp leaseward.deb "$host/root/root"
        on "$host" apt-get install --yes ./leaseward.deb >log 2>&1
        on m1 leaseward wait cluster=healthy --timeout 1m >log 2>&1
    done
}
with_role() {
    forbid '*'
    play -e leaseward_folder=
}

upgrade_single() { upgrade with_apt m1; }
upgrade_three() { upgrade with_apt m1 m2 m3; }
upgrade_role() { upgrade with_role m1 m2 m3; }
