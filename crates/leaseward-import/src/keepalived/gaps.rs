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
    ROUTES:
        "Leaseward does not move routes or rules",
        "add them in a `post_start` hook, and delete them in `post_stop`",
        "reference/hooks.md#steps";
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
        "the address has an option that Leaseward lacks, such as `peer`, or a second address on its line",
        "give each address its own line, or add it with address hooks",
        "reference/hooks.md#steps";
    OWN_SUBNET:
        "the address is outside the machine's subnet, and Leaseward adds it without a route to its own",
        "give each machine a permanent route to that subnet",
        "how-to/from-keepalived.md#differences";
    MAIL:
        "Leaseward sends no mail",
        "add a receiver with a webhook, or with a command that sends mail",
        "how-to/monitoring.md#send-notifications";
    EVENTS:
        "Leaseward has no such script, FIFO, trap or D-Bus signal",
        "add a receiver with a command or a webhook",
        "how-to/monitoring.md#send-notifications";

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
    TOO_LONG:
        "the scripts are too long for a spec, so it lacks this one",
        "move the commands into a file",
        "reference/server-spec.md#validation";
    WEAK_WEIGHT:
        "with this weight, priority and preemption, a failure did not move the address, but a failed check does",
        "keep the check if a failure should move the address, and otherwise remove it",
        "how-to/from-keepalived.md#weights";
    REVERSE_WEIGHT:
        "`reverse` prefers a machine on which the test fails, so the spec lacks it",
        "write a check that passes where the address should be",
        "how-to/from-keepalived.md#weights";
    TRACKER:
        "Leaseward does not track files, BFD sessions or numbers of processes",
        "test the same in `check` and `standby_check`",
        "reference/placement.md#standby-checks";
    MATCHES_SHELL:
        "this script searches command lines, and would find the shell that joins it with the other checks",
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
    CHANGES_ROLE:
        "the script seems to change the role of a database or a disk, but no hook runs on a machine that returns \
         after a crash",
        "use a service with replicas, or make sure that a returning machine cannot act as the primary",
        "reference/replicas.md";
}
