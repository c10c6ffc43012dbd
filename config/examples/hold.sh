#!/usr/bin/env bash
# Waits for a lease, works in short steps while it holds the lease, and releases it. See docs/how-to/leases.md.
#
# Usage: bash hold.sh LEASE TTL_SECONDS STEPS
# Set NODES to the API URLs. With TLS, also set LEASEWARD_TOKEN_FILE and CURL_CA_BUNDLE.
# Exits with 75 if the lease is lost, and with 76 if it cannot be acquired.
# Needs Linux, curl and jq.
set -eu
lease=$1 ttl=$2 steps=$3
step_seconds=1
read -ra nodes <<<"${NODES:?set it to the API URLs}"

# Prints hundredths of a second since boot.
now() { local up; read -r up _ </proc/uptime; echo $((10#${up/./})); }

# call TIMEOUT METHOD PATH [JSON]: tries each node once. Sets status, body and sent.
call() {
    for _ in "${nodes[@]}"; do
        sent=$(now)
        body=$(curl -sS --connect-timeout 2 --max-time "$1" -X "$2" "${nodes[0]}/v1/$3" -w '%{http_code}' \
            -H @<(sed 's/^/Authorization: Bearer /' "${LEASEWARD_TOKEN_FILE:-/dev/null}") \
            -H 'Content-Type: application/json' -d "${4:-}") || body=503
        status=${body: -3} body=${body%???}
        if ((status < 500)); then return; fi
        nodes=("${nodes[@]:1}" "${nodes[0]}")
    done
}

while :; do
    call 35 PUT "leases/$lease" "{\"holder\": \"$HOSTNAME-$$\", \"ttl\": \"${ttl}s\", \"wait\": \"30s\"}"
    if ((status == 200)); then break; fi
    # LW0202: the lease is still held, so wait again.
    [[ $(jq -r .code <<<"$body") == LW0202 ]] || { echo "cannot acquire $lease: $status $body" >&2; exit 76; }
done
token=$(jq -r .token <<<"$body")
deadline=0 renew_at=0

for ((step = 1; step <= steps; step++)); do
    if (($(now) >= renew_at)); then
        call 2 POST leases:keepalive "{\"name\": \"$lease\", \"token\": \"$token\"}"
        case $status in
            200) deadline=$((sent + ttl * 99)) renew_at=$((sent + ttl * 25)) ;;
            409 | 410) deadline=0 ;;
        esac
    fi
    (($(now) + step_seconds * 100 < deadline)) || { echo "lost $lease" >&2; exit 75; }
    # Replace the command with one step of your work.
    timeout -s KILL "$step_seconds" sh -c "echo step $step, token $token; sleep 0.2"
done

# After a signal or a failed step, work may still be running, so the script lets the lease expire instead.
call 2 DELETE "leases/$lease?token=$token"
