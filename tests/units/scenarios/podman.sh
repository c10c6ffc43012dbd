# shellcheck shell=bash
# Follows docs/how-to/containers.md.

guide=${repository:?}/docs/how-to/containers.md

# Adapts Podman to a host that is itself a container, and imports the image, because the hosts reach no registry.
prepare_podman() {
    put /etc/containers/storage.conf <<'END'
[storage]
driver = "vfs"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
END
    put /etc/containers/containers.conf <<'END'
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
keyring = false
pids_limit = 0
[engine]
runtime = "runc"
END
    on_all 'install -D /bin/busybox image/bin/httpd && tar -C image -c . | podman import - docker.io/library/busybox:1.36'
}

# Prints the guide's code block that starts with "# PATH".
guide_file() { sed -n "\|^   # $1\$|,/\`\`\`/p" "$guide" | sed '$d; s/^   //'; }

# Runs the commands of a numbered step on a host, except that `curl` runs outside and must print what the guide shows:
# follow STEP HOST
follow() {
    local line lines index
    mapfile -t lines < <(sed -n "/^$1\. /,/^[^ ]/p" "$guide" | sed -n '/^   ...console$/,/^   ...$/s/^   //p')
    [ ${#lines[@]} -gt 2 ]
    for index in "${!lines[@]}"; do
        line=${lines[index]}
        case $line in
            # The image is already there.
            '$ podman pull '*) on "$2" podman image exists "${line##* }" ;;
            '$ curl '*) [ "$(no_proxy='*' timeout 10 bash -c "${line#\$ }" 2>log)" = "${lines[index + 1]}" ] ;;
            '$ '*) on "$2" "LEASEWARD_YES=true ${line#\$ }" 2>&1 | tee -a printed >log ;;
        esac
    done
}

site_runs() { runs site site "$1" && prints '^hello$' get 10.0.0.90:8080; }

scenario_podman() {
    local pid
    share_disk /dev/mapper/site
    # runc restricts the container's devices with a BPF program.
    nspawn_options+=(--system-call-filter bpf)
    start_cluster 5s
    prepare_podman
    # The fence hook succeeds for a machine that has no power.
    # shellcheck disable=SC2016
    printf '%s\n' '#!/bin/sh' 'test -e "/root/$LEASEWARD_MACHINE.off"' | put /etc/leaseward/hooks/fence
    on_all chmod +x /etc/leaseward/hooks/fence
    observe site

    follow 1 m1
    guide_file /etc/systemd/system/site.service | put /etc/systemd/system/site.service
    for host in m1 m2 m3; do follow 3 $host; done
    guide_file site.toml | put /root/site.toml m1
    follow 5 m1
    not grep -i warning printed
    eventually site_runs m1
    for pid in $(processes m1 --exact 'httpd|conmon|podman-init'); do grep -q '/site.service/' "/proc/$pid/cgroup"; done
    [ -n "$pid" ]
    ok "the container runs inside the unit's cgroup, with its address and volume"

    follow 6 m1
    eventually site_runs m2
    not on m1 mountpoint -q /srv/site
    ok "it moves"

    # A stopped systemd cannot run the unit's ExecStop=, so the fence ends a running container.
    kill -s STOP "${init[m2]:?}"
    signal_agent STOP m2
    within 10 not processes m2 --exact 'httpd|conmon|podman-init'
    kill -s CONT "${init[m2]}"
    signal_agent CONT m2
    eventually site_runs 'm[123]'
    eventually whole
    move site m2
    eventually site_runs m2
    ok "the fence kills the container, and it can start on that machine again"

    # The fence races with the unit's ExecStopPost=. One that hangs always loses.
    printf '%s\n' '[Service]' 'ExecStopPost=' 'ExecStopPost=/bin/sleep infinity' | add_unit site.service.d/hang.conf m2
    signal_agent STOP m2
    signal STOP m2 --exact 'httpd|conmon|podman-init'
    within 10 not has_processes m2 site
    eventually prints '^(failed|inactive)$' property m2 site ActiveState
    on m2 'podman container exists site && rm /etc/systemd/system/site.service.d/hang.conf && systemctl daemon-reload'
    signal_agent CONT m2
    eventually site_runs 'm[123]'
    eventually whole
    move site m2
    eventually site_runs m2
    ok "the same holds for a frozen container whose clean-up is killed too"

    cut_power m2
    touch m{1,3}/root/root/m2.off
    eventually site_runs m1
    power_on m2
    rm m{1,3}/root/root/m2.off
    eventually whole
    move site m2
    eventually site_runs m2
    ok "it fails over after a power loss, and can return"
}
