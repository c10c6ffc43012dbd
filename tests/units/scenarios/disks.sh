# shellcheck shell=bash
# A shared disk is never mounted twice: not by systemd for a unit, and not beside a mount that was made by hand.

disk_spec=('candidates = ["m1", "m2", "m3"]' 'mounts = [{ device = "/dev/mapper/db", at = "/srv/db", type = "ext4" }]')

has_disk() { grep -q ' /srv/db ' "/proc/${init[$1]:?}/mountinfo"; }
is_stray() { mentions "mounted without the lease on $1" lw status; }
runs_on() { [ "$(field "$1" status)" = running ] && [[ $(field "$1" machine) =~ ^$2$ ]]; }

start_with_disk() {
    share_disk /dev/mapper/db
    start_cluster "$1"
    on m1 mkfs.ext4 -q /dev/mapper/db
}

scenario_stray_mounts() {
    local pid
    start_with_disk 5s
    on m2 'mkdir -p /srv/db && mount /dev/mapper/db /srv/db'
    apply db 'command = ["sleep", "infinity"]' "${disk_spec[@]}"
    runs_on db m2
    lw server move db --to m1 --yes >log 2>&1
    not has_disk m2
    not is_stray 'm.'
    ok "a sole mount in place is adopted, and moves with the server"

    pid=$(field db pid)
    on m3 'mkdir "/mnt/my copy" && mount /dev/mapper/db "/mnt/my copy"'
    eventually is_stray m3
    grep -qF "umount '/mnt/my copy'" log
    mentions mount_without_lease lw status -o json
    grep -A4 '"kind": "mount_without_lease"' log | grep -c critical >/dev/null
    fails_with 'without the lease on m3' on m3 leaseward machine check
    fails_with 'without the lease on m3' lw server move db --to m2 --yes
    [ "$(field db pid)" = "$pid" ]
    ok "a mount by hand is a critical problem with its command, and the running server stays"

    # The hosts share a kernel, so m1 could not prove its unmount meanwhile.
    on m3 'umount "/mnt/my copy"'
    eventually not is_stray m3
    lw server stop db --yes >log 2>&1
    on m3 'mount /dev/mapper/db "/mnt/my copy"'
    eventually is_stray m3
    on m3 systemctl stop leaseward
    eventually mentions 'confirm-dead m3' lw status
    not lw server start db --timeout 3s >log 2>&1
    not has_disk m1
    on m3 systemctl start leaseward
    eventually not mentions confirm-dead lw status
    ok "the server does not start beside it, even while that agent is down"

    on m3 'systemd-run --quiet --unit copy --working-directory "/mnt/my copy" sleep infinity'
    eventually has_processes m3 copy
    on m3 'umount --lazy "/mnt/my copy"'
    eventually mentions 'after a lazy unmount' lw status
    on m2 'systemd-run --quiet --unit hidden unshare --mount sh -c "mount /dev/mapper/db /mnt && exec sleep infinity"'
    eventually is_stray m2
    grep -qE 'nsenter --target [0-9]+ --mount umount /mnt' log
    on m3 systemctl stop copy
    eventually not is_stray m3
    not has_disk m1
    on m2 "$(grep -oE 'nsenter --target [0-9]+ --mount umount /mnt' log | head -n1)"
    eventually runs_on db 'm.'
    ok "nor after a lazy unmount, or beside a mount in another namespace; it starts once they are gone"

    on_all 'truncate -s 16M /own.img && mkfs.ext4 -q /own.img'
    for host in m1 m2 m3; do own_disk $host /dev/mapper/own; done
    on_all 'mkdir /srv/own && mount /dev/mapper/own /srv/own'
    apply own 'command = ["sleep", "infinity"]' "${disk_spec[0]}" 'mounts = [{ device = "/dev/mapper/own", at = "/srv/own", type = "ext4" }]'
    runs_on own m1
    lw server move own --to m2 --yes >log 2>&1
    not is_stray 'm.'
    ok "each machine's own disk of the same name is no stray"
}

# Attaches a host's image /own.img at the given path: own_disk HOST PATH
own_disk() {
    local device held
    device=$(losetup --find --show "$1/root/own.img")
    # shellcheck disable=SC2034
    exec {held}<"$device"
    losetup --detach "$device"
    mknod "/proc/${init[$1]}/root$2" b 7 "$((0x$(stat -c %T "$device")))"
}

scenario_standby_disk() {
    start_with_disk 10s
    printf '%s\n' '[Unit]' 'RequiresMountsFor=/srv/db/main' '[Service]' 'ExecStart=/bin/sleep infinity' '[Install]' 'WantedBy=multi-user.target' |
        add_unit db.service
    # In a container, systemd ignores an entry under /dev, so the disk gets a second name.
    on_all 'ln -s /dev/mapper/db /db-disk && mkdir /srv/db && systemctl enable db'

    echo '/db-disk /srv/db ext4 noauto,x-systemd.automount 0 0' | put /etc/fstab
    not apply db 'unit = "db.service"' "${disk_spec[@]}"
    grep -q 'fstab.*every access' log
    fails_with 'fstab' lw machine check -f db.toml
    ok "apply and machine check refuse an automount"

    echo '/db-disk /srv/db ext4 noauto 0 0' | put /etc/fstab
    on_all systemctl daemon-reload
    apply db 'unit = "db.service"' "${disk_spec[@]}"
    eventually runs db db m1
    await_guards db
    refuses_start m2 db
    not has_disk m2
    reboot_host m2
    not has_disk m2
    not is_stray m2
    ok "the unit's own requirement does not mount the disk on a standby, by hand or at boot"

    echo '/db-disk /srv/db ext4 defaults 0 0' | put /etc/fstab m3
    reboot_host m3
    not has_disk m3
    ok "nor does an entry without noauto"

    printf '%s\n' '#!/bin/sh' 'exec systemctl start srv-db.mount' | put /usr/local/bin/mount-db
    on_all chmod +x /usr/local/bin/mount-db
    apply db 'unit = "db.service"' "${disk_spec[@]}" 'hooks.mount = { command = ["/usr/local/bin/mount-db"] }'
    move db m2
    eventually runs db db m2
    has_disk m2
    not has_disk m1
    ok "a mount hook can still use systemd"

    remove db
    eventually not prints . find m{1,2,3}/root/etc/systemd -name 'zz-leaseward*'
    ok "removing the server removes every drop-in"

    echo '/own.img /srv/db ext4 nofail 0 0' | put /etc/fstab
    on_all 'truncate -s 16M /own.img && mkfs.ext4 -q /own.img'
    printf '%s\n' 'unit = "db.service"' "${disk_spec[@]/\/dev\/mapper\/db//own.img}" | put /root/own.toml m1
    lw server apply -f own.toml --no-wait >log 2>&1
    await_guards db
    eventually test ! -e m3/root/etc/systemd/system/srv-db.mount.d
    ok "the boot mount of each machine's own disk gets no drop-in"
}

scenario_busy_mount() {
    local host pid
    start_with_disk 10s
    for host in m1 m2 m3; do
        printf '[Service]\nExecStart=/bin/sh -c "cd /srv/db; exec sleep infinity"\n' | put /etc/systemd/system/db.service "$host"
        on "$host" systemctl daemon-reload
    done
    on m1 'mkdir -p /srv/db && mount /dev/mapper/db /srv/db && systemctl start db'
    not apply db 'unit = "db.service"' "${disk_spec[@]}"
    lw apply -f db.toml --dry-run >log 2>&1
    grep -q 'db.service still runs on m1' log
    ok "a dry run only warns of a unit that another cluster still runs"

    on m1 'systemctl stop db && umount /srv/db'
    lw apply -f db.toml --yes >log 2>&1
    eventually runs_on db m1
    pid=$(main_pid m1 db)
    on m1 systemd-run --quiet --unit=visitor --service-type=exec --working-directory=/srv/db tail -f /dev/null
    fails_with 'held by process [0-9]+ \(tail\)' lw server move db --to m2 --yes
    eventually runs_on db m1
    [ "$(main_pid m1 db)" != "$pid" ]
    on m1 systemctl stop visitor
    lw server move db --to m2 --yes >log 2>&1
    runs_on db m2
    ok "another process in the mount fails a move and the unit starts again, and the unit's own does not"
}
