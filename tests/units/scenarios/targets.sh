# shellcheck shell=bash
# Measurements. They print their figures, and fail only far beyond the targets, so that a loaded machine passes.

# Prints the median and maximum of the milliseconds in a file, and checks that all are from 0 to a bound:
# summarize FILE BOUND
summarize() {
    sort -n "$1" | awk -v bound="$2" '{ sample[NR] = $1 }
        END { printf "%d trials, min %.1f ms, median %.1f ms, max %.1f ms", NR, sample[1], sample[int((NR + 1) / 2)], sample[NR]
              exit !(NR && sample[1] >= 0 && sample[NR] <= bound) }' | tee log
}

# Measures the time from the lease's deadline until a unit is empty. The target is 200 ms. Each round is ten trials: it
# stops the agent of ten units, and runs the given command to disable a path of the fence.
measure_fence() {
    local round unit units=(stubborn{0..9}) arguments=() figures
    start_cluster 3s
    lw policy set concurrent_starts=0 >log 2>&1
    for unit in "${units[@]}"; do
        add_stubborn_unit "$unit.service"
        apply "$unit" "unit = \"$unit.service\"" 'candidates = ["m1"]' 'restart = { cluster = 0 }'
        arguments+=("m1/root/var/lib/leaseward/agent/run/$unit.sock" "$(cgroup_of m1 "$unit")")
    done
    use_console m3
    for ((round = 0; round < ${LEASEWARD_ROUNDS:-10}; round++)); do
        for unit in "${units[@]}"; do eventually runs "$unit" "$unit" m1; done
        signal_agent STOP m1
        "$@"
        python3 "${repository:?}/tests/units/fence_delay.py" "${arguments[@]}" >>delays 2>log
        kill -s CONT "${init[m1]:?}"
        signal CONT m1 leaseward
        eventually whole
    done
    figures=$(summarize delays 2000)
    ok "from the deadline until the unit is empty: $figures"
}

scenario_delay_both_paths() {
    measure_fence true
}

scenario_delay_without_systemd() {
    measure_fence stop_systemd
}

scenario_delay_systemd_alone() {
    measure_fence signal STOP m1 --exact leaseward-fence
}

# Measures the time from a power loss until nginx replies from another machine. The target is the TTL plus 1 s.
scenario_outage() {
    local round host role figures prober
    start_cluster 3s
    observe nginx
    apply nginx "${nginx_spec[@]:?}"
    for ((round = 0; round < ${LEASEWARD_ROUNDS:-10}; round++)); do
        for role in follower leader; do
            eventually serves nginx
            host=$(hosts_of nginx)
            use_console "$(other "$host")"
            if [ $role = leader ]; then eventually leads "$host"; else eventually leads "$(other "$host")"; fi
            await_guards nginx
            # The outage depends on the time since the last renewal.
            sleep "2.$((RANDOM % 10))"
            python3 "${repository:?}/tests/units/first_reply.py" 10.0.0.50 "$host" >reply &
            prober=$!
            eventually grep ready reply
            runs nginx nginx "$host" >log
            date +%s%3N >began
            cut_power "$host"
            wait $prober
            echo $(($(tail -1 reply) - $(<began))) >>$role
            power_on "$host"
            eventually whole
        done
    done
    for role in follower leader; do
        figures=$(summarize $role 15000)
        ok "from the power loss of a $role until the first reply, with a TTL of 3 s: $figures"
    done
}

leads() { mentions "up, $1 leads" lw status || { lw node transfer-leader --to "$1" --yes; false; }; }
