# shellcheck shell=bash
# Sourced by the tests that need a Debian guest. Builds its image if necessary, and provides $work, $cache and run_guest.
# A test that needs more packages first sets $image to a name of its own, and $packages to a list with commas.
if [ "$(id -u)" != 0 ] || ! hash qemu-system-x86_64 mmdebstrap mke2fs 2>/dev/null; then
    echo "left out: the guest needs root, qemu-system-x86, mmdebstrap and e2fsprogs"
    exit 0
fi
# The host's release, so that the guest has the glibc that the binary was built with.
suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
cache=${LEASEWARD_VM_CACHE:-target/vm}/$suite${image:+-$image}
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT

build_image() {
    local root=$work/root
    mkdir -p "$cache"
    chmod 755 "$work"
    nice mmdebstrap --quiet --variant=apt \
        --include="systemd-sysv,udev,procps,linux-image-cloud-amd64${packages:+,$packages}" "$suite" "$root"
    cat >"$root/etc/systemd/system/checks.service" <<'X'
[Unit]
After=multi-user.target
FailureAction=poweroff-force
[Service]
WorkingDirectory=/root
Environment=HOME=/root
ExecStart=/bin/sh -c 'tar -xf /dev/vdb && exec ./systemd-guest'
StandardOutput=tty
TTYPath=/dev/ttyS0
X
    echo m1 >"$root/etc/hostname"
    cp "$root"/boot/vmlinuz-* "$cache/kernel"
    cp "$root"/boot/initrd.img-* "$cache/initrd"
    mke2fs -qF -t ext4 -d "$root" "$cache/disk.tmp" 4G
    mv "$cache/disk.tmp" "$cache/disk"
}
[ -f "$cache/disk" ] || build_image

# Boots the guest, which unpacks the archive $work/files and runs its ./systemd-guest.
run_guest() {
    boot="root=/dev/vda rw console=ttyS0 quiet systemd.wants=checks.service systemd.mask=serial-getty@ttyS0.service"
    timeout 900 nice qemu-system-x86_64 -accel tcg -m 1024 -smp 1 -nic none -display none -serial stdio \
        -kernel "$cache/kernel" -initrd "$cache/initrd" -append "$boot" \
        -drive "file=$cache/disk,format=raw,if=virtio,snapshot=on" -drive "file=$work/files,format=raw,if=virtio" \
        </dev/null | tee "$work/log"
    grep -aq 'all checks passed' "$work/log"
}
