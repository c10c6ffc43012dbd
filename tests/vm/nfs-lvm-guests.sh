# shellcheck shell=bash
# The guests of tests/vm/nfs-lvm: c, m1 and m2, at 10.0.0.10 to 10.0.0.12. Their only network is a hub in the QEMU of c.
: "${work:?}" "${cache:?}"
declare -A qemu=() numbers=([c]=0 [m1]=1 [m2]=2)
trap '{ kill -KILL "${qemu[@]}"; wait; } 2>/dev/null || true; rm -rf --one-file-system "$work"' EXIT
needless=({serial-getty@ttyS0,getty-static,e2scrub_reap,systemd-{logind,journal-flush}}.service timers.target)
# With random addresses, QEMU translates the C library again for every process. A busy host miscalibrates the TSC.
emulated=(norandmaps mitigations=off pci=noacpi clocksource=hpet)
truncate -s 256M "$work/shared"

# cable ID FROM TO: one end of a link. With a stream socket, a slow guest would hold up the others.
cable() { echo "dgram,id=$1,local.type=unix,local.path=$work/$2.lan,remote.type=unix,remote.path=$work/$3.lan"; }

boot() {
    local guest peer devices
    for guest; do
        mkfifo "$work/$guest"{,-monitor}.{in,out}
        devices=(-device "virtio-net-pci,netdev=lan,mac=52:54:00:00:00:1${numbers[$guest]}")
        if [ "$guest" = c ]; then
            devices+=(-netdev "hubport,id=lan,hubid=0")
            for peer in m1 m2; do
                devices+=(-netdev "$(cable "$peer" "hub-$peer" "$peer")" -netdev "hubport,id=to-$peer,hubid=0,netdev=$peer")
            done
        else
            devices+=(-netdev "$(cable lan "$guest" "hub-$guest")"
                -drive "file=$work/shared,format=raw,if=none,id=shared,file.locking=off,cache=unsafe"
                -device "virtio-blk-pci,drive=shared,serial=shared,addr=0x10")
        fi
        qemu-system-x86_64 -accel tcg -m 768 -smp 1 -nodefaults -display none -serial "file:$work/$guest.console" \
            -monitor "pipe:$work/$guest-monitor" \
            -kernel "$cache/kernel" -initrd "$cache/initrd" \
            -append "root=/dev/vda rootflags=noinit_itable rw console=ttyS0 quiet net.ifnames=0 systemd.wants=checks.service \
                ${needless[*]/#/systemd.mask=} systemd.default_timeout_start_sec=600 ${emulated[*]} \
                systemd.hostname=$guest address=10.0.0.1${numbers[$guest]}" \
            -drive "file=$cache/disk,format=raw,if=virtio,snapshot=on" -drive "file=$work/files,format=raw,if=virtio,readonly=on" \
            -drive "file=$work/binary,format=raw,if=virtio,readonly=on" \
            -chardev "pipe,id=shell,path=$work/$guest" -device virtio-serial -device virtserialport,chardev=shell,name=shell \
            "${devices[@]}" </dev/null &
        qemu[$guest]=$!
    done
    for guest; do response "$guest" booted; done
}

# The guest stops between two instructions, and later boots from its disks. What was only in its memory is lost.
cut_power() {
    printf '%s\n' 'set_link lan off' stop >"$work/$1-monitor.in"
    powerless=$1
}
restore_power() {
    printf '%s\n' system_reset cont >"$work/$powerless-monitor.in"
    local guest=$powerless
    powerless=
    response "$guest" booted
    echo 'set_link lan on' >"$work/$guest-monitor.in"
}

is_on() { [ "$1" != "${powerless:-}" ] && kill -0 "${qemu[$1]}" 2>/dev/null; }

# on GUEST SCRIPT: runs the script in the guest's /root, and passes on its output and exit code.
on() {
    { base64 -w0 <<<"$2" && echo; } 1<>"$work/$1.in"
    response "$1"
}

# response GUEST [booted]: waits for the end of a script, or for the end of a boot.
response() {
    local line until=$((SECONDS + 1200))
    while is_on "$1" && ((SECONDS < until)); do
        IFS= read -r -t 5 line || continue
        case $line in
            'exit code '*) return "${line#exit code }" ;;
            booted) if [ "${2:-}" = booted ]; then return 0; else break; fi ;;
            *) echo "$line" ;;
        esac
    done <>"$work/$1.out"
    echo "$1 does not respond, or was reset" >&2
    tail -20 "$work/$1.console" >&2
    return 1
}
