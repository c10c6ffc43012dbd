# shellcheck shell=sh
# Provides what Debian's maintainer scripts expect. With --root, rpm runs them in a chroot, so paths need no prefix.
export DPKG_ROOT=

# Runs systemctl unless policy-rc.d forbids the action for one of the units: invoke ACTION UNIT...
invoke() {
    action=$1
    shift
    for unit; do
        if [ -x /usr/sbin/policy-rc.d ] && { /usr/sbin/policy-rc.d "$unit" "$action"; [ $? = 101 ]; }; then
            echo "leaseward: policy-rc.d forbids '$action $unit'" >&2
            return 0
        fi
    done
    systemctl "$action" "$@"
}

