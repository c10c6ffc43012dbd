//! The reasons why a keepalived directive needs work.

crate::report::gaps! {
    UNKNOWN:
        "keepalived has no such keyword in this block",
        "correct the file and import again, or ignore the line as keepalived does",
        "how-to/from-keepalived.md";
    EXTRA_WORDS:
        "keepalived ignores the rest of this line, and so does the import",
        "put each directive on its own line, and a script with its arguments in double quotes",
        "how-to/from-keepalived.md";
    BAD_VALUE:
        "the value is missing or invalid, so the default applies, as in keepalived",
        "correct the file and import again",
        "how-to/from-keepalived.md";
    NOT_INCLUDED:
        "the included files cannot be read here",
        "copy them beside the main file, as they are in /etc/keepalived, and import again",
        "how-to/from-keepalived.md#import";
    OTHER_MACHINE:
        "this line depends on a machine name that the import was not given",
        "pass the file once for each machine, as NAME=FILE",
        "how-to/from-keepalived.md#import";
    UNDEFINED:
        "no block defines this name",
        "correct the file, or copy the file that defines it, and import again",
        "how-to/from-keepalived.md";
    DUPLICATE:
        "an earlier block has the same name, so keepalived ignores this one",
        "remove or rename it, and import again",
        "how-to/from-keepalived.md";

    LOAD_BALANCER:
        "Leaseward moves addresses, but does not configure IPVS",
        "keep keepalived with only these blocks, or run HAProxy behind the address",
        "how-to/load-balancer.md";
    RULES:
        "Leaseward moves routes, but not rules",
        "add the rules to each machine's own network configuration; a rule has no effect while its table is empty",
        "how-to/from-keepalived.md#routes";
    STATIC:
        "Leaseward manages only what moves between machines",
        "move these to the machine's own network configuration",
        "how-to/from-keepalived.md#differences";
    NAMESPACE:
        "the agent manages addresses only in its own network namespace, and knows no VRF",
        "check the interface of each address, or add it with address hooks",
        "reference/hooks.md#steps";
    VIRTUAL_MAC:
        "Leaseward has no virtual MAC address or interface",
        "check that the neighbours accept gratuitous ARP",
        "how-to/from-keepalived.md#differences";
    NO_ACCEPT:
        "the machine that has the address accepts packets for it",
        "drop them in the firewall if the machine only routes",
        "how-to/from-keepalived.md#differences";
    ADDRESS_OPTION:
        "the address has an option that Leaseward lacks, such as `peer` or `scope`, or a second address on its line",
        "give each address its own line, or add it with address hooks",
        "reference/hooks.md#steps";
    STRICT:
        "in strict mode, keepalived drops packets for the address unless the priority is 255, and ignores \
         `preempt_delay`; the spec does neither",
        "check `failback`, and drop the packets in the firewall if the machine only routes",
        "how-to/from-keepalived.md#differences";
    FAILOVER_TIME:
        "the address leaves a lost machine when its lease expires, by default after 3 s, whatever this value is",
        "set `timing.lease_ttl` on each machine to the time that a backup should wait",
        "reference/server-spec.md#machine-loss";
    REFRESH:
        "the agent announces an address ever less often, and finally once a minute, so a neighbour that forgets it \
         waits for longer",
        "if your network needs the repeats, run `arping -U` in a server that is `with` this one",
        "how-to/from-keepalived.md#differences";
    LINK_DELAY:
        "a link that is down for half a second loses its addresses, whatever these delays are",
        "check that a move after a short loss of the carrier is acceptable",
        "reference/placement.md#service-network";
    SNMP:
        "Leaseward has no SNMP agent, so a monitor that polls keepalived would miss a failure",
        "monitor the metrics instead",
        "how-to/monitoring.md";
    MAIL:
        "Leaseward sends no mail",
        "add a receiver with a webhook, or with a command that sends mail",
        "how-to/monitoring.md#send-notifications";
    EVENTS:
        "Leaseward has no such script, FIFO, trap or D-Bus signal",
        "add a receiver with a command or a webhook",
        "how-to/monitoring.md#send-notifications";

    BAD_ROUTE:
        "the route is incomplete or invalid, so the spec lacks it",
        "give it a subnet without host bits, and `via` or `dev`, all of one family; a link-local gateway needs both",
        "how-to/from-keepalived.md#routes";
    ROUTE_OPTION:
        "the route has a type or an option that Leaseward lacks, such as `blackhole`, `nexthop`, `onlink` or `mtu`, so \
         the spec lacks it",
        "add it to `routes` without that, or to each machine's own network configuration; do not use hooks, because \
         nothing restores their routes",
        "how-to/from-keepalived.md#routes";
    ROUTE_TABLE:
        "the import does not know the number of this route's table, so the spec lacks the route",
        "write the number from /etc/iproute2/rt_tables instead of the name, and import again",
        "how-to/from-keepalived.md#routes";
    ROUTE_SOURCE:
        "the route's `src` is not a floating address of this server, so the spec has the route without it",
        "check that the kernel's own choice of a source will do",
        "how-to/from-keepalived.md#routes";
    ROUTE_WITHOUT_ADDRESS:
        "a route needs a floating address of its family in the same server, so the spec lacks it",
        "add such an address and the route to the spec, or add the route to each machine's own network configuration",
        "how-to/from-keepalived.md#routes";
    SAME_ROUTE:
        "an earlier route has the same destination, table and metric, so the spec lacks this one",
        "give the routes different metrics, and import again",
        "how-to/from-keepalived.md#routes";
    TOO_MANY_ROUTES:
        "a server has at most 256 routes, so the spec lacks this one",
        "join routes into larger subnets, or use a routing daemon",
        "how-to/from-keepalived.md#routes";

    ALONE:
        "only one of the files has this instance, so the server has no standby",
        "add a machine to `candidates`",
        "reference/server-spec.md#keys";
    MISSING_PEER:
        "the instance has more peers than the import has files",
        "import the files of all machines together, or add the others to `candidates`",
        "how-to/from-keepalived.md#import";
    DIFFERS:
        "the machines' files differ here, but one spec serves all machines",
        "check the spec, which follows the preferred machine; a script can test LEASEWARD_MACHINE",
        "how-to/from-keepalived.md#differences";
    JOINED:
        "this instance shares an address with another, or is in a sync group only on another machine",
        "check the spec, in which their addresses move together",
        "how-to/from-keepalived.md#differences";
    MIXED_INTERFACES:
        "the machines name different interfaces, so each agent looks for the address's subnet, and cannot add the \
         address if it has none of its own there",
        "on such a machine, give the subnet's interface in `machine.interfaces`",
        "reference/server-spec.md#floating-addresses";
    LINK_LOCAL_INTERFACES:
        "the preferred machine has this link-local address only on other interfaces, and the spec names those",
        "give the interfaces the same names on all machines, and import again",
        "how-to/from-keepalived.md#routers-and-firewalls";
    MIXED_PRIORITIES:
        "the instances of this sync group prefer different machines",
        "check the order of `candidates`",
        "reference/server-spec.md#keys";

    NO_PROGRAM:
        "the script is not a program with an absolute path or a plain name, so the spec lacks it",
        "check its quotes and its path, and import again",
        "how-to/from-keepalived.md#scripts";
    SHELL_SYNTAX:
        "the script has shell operators, which keepalived 2 and Leaseward pass to the program as plain arguments",
        "if it needs a shell, run it with /bin/sh -c",
        "how-to/from-keepalived.md#scripts";
    USES_KEEPALIVED:
        "the script tests or stops keepalived, which no longer runs",
        "make it test the service, and exit with 1 if that is broken",
        "how-to/from-keepalived.md#scripts";
    ACCOUNT:
        "a check or hook has one user, with that user's own groups",
        "check `user` in the spec",
        "reference/server-spec.md#keys";
    DEFAULT_USER:
        "a script without a user runs as keepalived_script; keepalived skipped it if that user does not exist",
        "create that user on each machine, or add `script_user` to global_defs and import again",
        "how-to/from-keepalived.md#scripts";
    TOO_LONG:
        "the scripts are too long for a spec, so it lacks this one",
        "move the commands into a file",
        "reference/server-spec.md#validation";
    TRACKER:
        "Leaseward does not track files, BFD sessions, source addresses or numbers of processes, so the address \
         stays when one fails",
        "test the same in `check` and `standby_check`, or in `preference_check` if it has a weight",
        "reference/placement.md#standby-checks";
    MIXED_TIMING:
        "all tests become one check, which waits as long as the most tolerant, so this one would move the address \
         more than 5 s later than in keepalived",
        "choose `misses`, `rise` and `fall` of the checks to suit all tests",
        "how-to/from-keepalived.md#scripts";
    MATCHES_SHELL:
        "this script searches command lines, and would find the shell that reverses it or joins it with others",
        "move the checks into one file",
        "how-to/from-keepalived.md#scripts";
    ONE_STOP_HOOK:
        "`post_stop` runs the same script for every reason to give up the address, so the spec lacks this one",
        "add to `post_stop` what else this script does",
        "how-to/from-keepalived.md#scripts";
    ESCAPES:
        "the script starts a service outside the fence, where it can run on two machines at once",
        "give the server the `unit` instead of these hooks",
        "reference/units.md";
    MAY_SET_ROLE:
        "no hook runs on a backup that starts or fails, so if this script sets the role of a database, a disk or a \
         service, a rebooted machine takes the address with stale data, and writes are lost",
        "read the script: keep the hook if it only reports, and otherwise use a service with replicas, or a `unit`",
        "how-to/from-keepalived.md#notify-scripts";
}
