//! The reasons why a part of a CIB needs work.

crate::report::gaps! {
    UNKNOWN:
        "the import does not know this element or setting",
        "check whether the specs need an equivalent",
        "how-to/from-pacemaker.md";
    BAD_VALUE:
        "the value is missing or invalid, so the spec lacks it",
        "set the matching key by hand",
        "reference/server-spec.md#keys";
    CONDITIONAL:
        "these values depend on a rule, and a spec is the same on every machine and at all times",
        "add the values that should apply to the spec",
        "how-to/from-pacemaker.md#differences";
    TOO_LONG:
        "the parameters are too long for a spec, so it lacks them",
        "move them into a file that the agent reads",
        "reference/server-spec.md#validation";

    QUORUM:
        "without a quorum, Leaseward stops every server",
        "give a pair of machines a witness, or PostgreSQL",
        "how-to/two-machines.md";
    CAPACITY:
        "a machine has one capacity, which is in its own settings",
        "set `machine.capacity` on each machine, and `weight` in each spec",
        "reference/placement.md";
    HEALTH:
        "Leaseward has no node attributes for health or connectivity",
        "test the same in `check` and `standby_check`, or set `machine.gateways`",
        "reference/placement.md#service-network";
    MAINTENANCE:
        "a spec folder does not record maintenance or standby",
        "repeat it with `leaseward machine drain` or `leaseward maintenance on`",
        "how-to/maintenance.md";
    NODE_NAME:
        "this is not a valid machine name, so the specs use a similar one",
        "give the machine the name that `candidates` has",
        "reference/server-spec.md#keys";
    REMOTE_NODE:
        "Leaseward has no remote or guest nodes",
        "run an agent on that machine, and check `candidates`",
        "how-to/cluster.md";
    ALERTS:
        "alert agents are not called",
        "add a receiver with a command or a webhook",
        "how-to/monitoring.md#send-notifications";
    ACCESS:
        "access is granted by tokens with roles",
        "create a token for each user",
        "how-to/access.md";
    STONITH:
        "fence devices are not carried over; the kernel fences only processes and addresses, and a failed stop leaves a \
         server stuck",
        "give each server with a disk or an OCF agent the shipped fence hook `fence-agent`, or set `machine.watchdog`",
        "reference/hooks.md#fence-hook";
    WATCHDOG:
        "the watchdog is not carried over",
        "set `machine.watchdog` in each machine's settings",
        "reference/server-spec.md#fence-levels";

    SHARED_DISK:
        "a lost machine may still write to this disk, and no STONITH device was carried over",
        "set `machine.watchdog` on each candidate, or replace `requires_fence` with the fence hook `fence-agent`",
        "how-to/from-pacemaker.md#shared-disks";
    OUTLIVES:
        "this agent manages storage, a virtual machine or a container, which outlives the lease, and no STONITH \
         device was carried over",
        "set `machine.watchdog` on each candidate, or replace `requires_fence` with the fence hook `fence-agent`",
        "how-to/from-pacemaker.md#shared-disks";
    CLUSTER_FILE_SYSTEM:
        "all machines would mount this disk at once, without Pacemaker's lock manager and fencing",
        "mount it on one machine, or use NFS",
        "reference/per-machine.md";
    PROMOTABLE:
        "a promotable clone needs commands that promote and follow, and this spec only runs the instances",
        "add a service with replicas, as for PostgreSQL or Redis",
        "how-to/from-pacemaker.md#promotable-clones";
    CLONE_COUNT:
        "a per-machine server has exactly one instance on each candidate, and they start in any order",
        "shorten `candidates`, or write one server for each instance",
        "reference/per-machine.md";
    CLONED_ADDRESS:
        "an address belongs to one machine, so the spec lacks this cloned one",
        "put it in an ordinary server, in front of a load balancer",
        "how-to/load-balancer.md";
    CLONE_NOTIFY:
        "the agent gets no notifications about its peers",
        "check that it works without them",
        "reference/processes.md#ocf-agents";
    BUNDLE:
        "bundles are not translated, and the spec is only a placeholder",
        "replace `command` with a `unit` that runs Podman",
        "how-to/containers.md";
    CLASS:
        "this resource is not an OCF agent or a systemd service, and the spec is only a placeholder",
        "replace `command` with the program, or with a `unit`",
        "reference/server-spec.md#keys";
    INIT_SCRIPT:
        "the spec names the unit that systemd makes of this init script",
        "check it with `leaseward machine check`",
        "reference/units.md#what-a-machine-needs";
    NEEDS_PACEMAKER:
        "this agent calls Pacemaker's own tools",
        "replace `ocf` with the program, or with a service that has replicas",
        "reference/processes.md#ocf-agents";
    PART_OF_PACEMAKER:
        "this resource serves Pacemaker itself, and has no spec",
        "check that no server relies on it",
        "how-to/from-pacemaker.md#differences";
    CLOUD_ADDRESS:
        "this agent moves an address through a cloud's API, and nothing fences that",
        "replace `ocf` with `vips` and address hooks",
        "how-to/floating-address.md#in-a-cloud-or-behind-a-router";
    INCOMPLETE:
        "the address or the file system is incomplete or invalid, and the spec is only a placeholder",
        "replace `command` with `vips` or `mounts`",
        "reference/server-spec.md#floating-addresses";
    DUPLICATE_RESOURCE:
        "another resource has the same address or unit, and the spec is only a placeholder",
        "remove one of them, or give them separate `candidates` by hand",
        "reference/server-spec.md#validation";
    PARAMETER:
        "`vips` and `mounts` have no equivalent of this parameter, and a unit takes none",
        "if it matters, use address or mount hooks, or `env`",
        "reference/hooks.md#steps";
    ANNOUNCEMENT:
        "an address is announced only when it moves, and in one way, so a router that needs more keeps sending to the \
         old machine",
        "test a move, and if necessary announce the address in a `post_start` hook",
        "reference/hooks.md#steps";
    BUSY_MOUNT:
        "Pacemaker kills every process that uses this mount; here one outside the server, such as a shell, keeps \
         the server on its machine",
        "add an `unmount` hook that kills them, or keep other processes out of the directory",
        "how-to/from-pacemaker.md#busy-mounts";

    STOPPED:
        "the resource is disabled or unmanaged, but applying its spec would start it",
        "delete the spec unless the server should run",
        "how-to/from-pacemaker.md#import";
    LIVE_MIGRATION:
        "a move stops the server and starts it again, without live migration",
        "allow for that outage in each move",
        "how-to/maintenance.md";
    ON_FAIL:
        "after a failure, a server is restarted and then moves",
        "set `restart` and `auto_migrate` to approximate Pacemaker's behaviour",
        "reference/server-spec.md#restart-policy";
    FAILED_STOP:
        "a failed stop is retried and fences no machine, so the server stays down until the stop succeeds",
        "alert on stuck servers, and power their machine off by hand",
        "reference/hooks.md#free-a-stuck-server";
    MULTIPLE_ACTIVE:
        "an instance that was started outside the cluster does not stop or block the server",
        "make sure that nothing else starts it, such as the boot of a machine",
        "how-to/from-pacemaker.md#differences";
    DELAY:
        "a start or a stop is not delayed, so it may come too early",
        "wait in a `pre_start` or `pre_stop` hook",
        "reference/hooks.md#steps";
    ALWAYS_MONITORED:
        "this monitor is disabled, but a server is always monitored, and restarted if that fails",
        "check that the monitor passes, or pause the server",
        "reference/server-spec.md#restart-policy";
    MONITOR:
        "a server has one monitor, at the default depth, and only where it runs",
        "check `ocf.monitor_interval`, or add a `standby_check`",
        "reference/server-spec.md#ocf-resource";

    UNDEFINED:
        "the constraint names a resource that does not exist",
        "check whether the specs need an equivalent",
        "how-to/from-pacemaker.md";
    LOST_ORDER:
        "`after` cannot express this order: it has other actions than start, alternatives, a cycle or a resource \
         without a spec",
        "add `after`, or wait for the prerequisite in a `pre_start` hook",
        "reference/placement.md#groups";
    STRICTER_ORDER:
        "`after` is stricter than this order: the server stops whenever its prerequisite does",
        "keep `after` if that is acceptable, and otherwise wait in a `pre_start` hook",
        "reference/placement.md#groups";
    LIFETIME:
        "the constraint holds only at certain times, but the specs always obey it",
        "delete the constraint if it has expired, then import again",
        "how-to/from-pacemaker.md#differences";
    NARROWS_GROUP:
        "a ban or a clone can keep this resource from a machine; Pacemaker still runs the resources colocated \
         with it on that machine, but in Leaseward they stay down too",
        "let the whole group run on the same machines, or stop this server when only such a machine is left",
        "how-to/from-pacemaker.md#colocations";
    CANNOT_YIELD:
        "`rsc` cannot give way, because a clone or a resource that must keep running would stop too, so `with-rsc` \
         stays down if no other machine is left",
        "keep a spare machine, or choose the side that stops with `priority` and `preemptible`",
        "how-to/from-pacemaker.md#colocations";
    ORDERED_ANTI_AFFINITY:
        "`rsc` also waits for the group that it avoids, and can meanwhile keep part of that group from starting",
        "give them separate `candidates`, or replace `after` with a wait in a `pre_start` hook",
        "how-to/from-pacemaker.md#colocations";
    NO_FREE_MACHINE:
        "Pacemaker can move `with-rsc` to leave a node to `rsc`; here it stays, and `rsc` may find no machine",
        "add `candidates` to that server, or make room with `leaseward server move` after a failure",
        "how-to/from-pacemaker.md#colocations";
    LOCAL_ORDER:
        "`after` needs the clone's instance on the same machine, so the server stops where Pacemaker accepts another one",
        "keep `after` if that is acceptable, and otherwise wait in a `pre_start` hook",
        "reference/per-machine.md";
    LOST_COLOCATION:
        "`with` and `anti_affinity` cannot express this colocation: it has a role, an attribute, a clone, a \
         conflict or over 32 servers",
        "add `with`, or separate the servers by their `candidates`",
        "reference/placement.md#groups";
    PREFERENCE:
        "colocation is mandatory or absent, so the specs lack this preference",
        "add `with` or `anti_affinity`, or order `candidates`",
        "reference/placement.md#groups";
    LOST_RULE:
        "this location depends on the time, a role or an attribute that changes, so `candidates` ignores it",
        "check `candidates`, and test the condition in `check` and `standby_check`",
        "reference/placement.md#standby-checks";
    NO_CANDIDATES:
        "the constraints allow no machine, so Pacemaker does not run this resource",
        "set `candidates`, or delete the spec",
        "reference/placement.md";
    TICKET:
        "Leaseward has no tickets, so every site could run this resource",
        "use one cluster across the sites, or apply the spec at only one",
        "how-to/cluster.md";
}
