# shellcheck shell=bash
# A host that lost its power while a baseline release ran a unit on it (tests/compat/README.md).
: "${package:?}" "${repository:?}"

# Boots m1 with the package, and with no cluster.
install_on_m1() {
    power_on m1
    cp "$package" m1/root/root/leaseward.deb
    on m1 dpkg --install leaseward.deb >log 2>&1
}

# Run this with a release's binary in LEASEWARD_BIN. It writes to the directory LEASEWARD_RECORDING.
scenario_record() {
    local out=${LEASEWARD_RECORDING:?}
    install_on_m1
    # The certificate has always expired when a test boots the host, so the date does not change the test.
    on m1 leaseward init --cert-ttl 2m --lease-ttl 10s >log 2>&1
    printf '%s\n' '[Unit]' 'PartOf=nginx.service' '[Service]' 'ExecStart=/bin/sleep infinity' '[Install]' \
        'WantedBy=nginx.service' | put /etc/systemd/system/part.service m1
    on m1 systemctl enable nginx part >log 2>&1
    apply web 'unit = "nginx.service"' 'candidates = ["m1"]' 'vips = [{ ip = "10.0.0.50/24" }]' 'env = { A = "1" }'
    eventually runs web nginx m1
    eventually has_processes m1 part

    # The records through which a later agent adopts the running unit.
    cp m1/root/var/lib/leaseward/agent/run/web.{live,around} "$out"
    field web token >"$out/fencing-token"
    cut_power m1
    tar --numeric-owner --warning=no-file-ignored -czf "$out/host.tar.gz" -C m1/root \
        etc/{leaseward,machine-id,systemd/system} var/lib/leaseward root/{.config,web.toml}
    chmod 644 "$out"/*
    ok "recorded"
}

# The same host boots with the current package.
scenario_recorded() {
    local recording=$repository/tests/compat/14e99d1f/unit
    install_on_m1
    cut_power m1
    tar --numeric-owner -xpzf "$recording/host.tar.gz" -C m1/root
    rm m1/root/etc/systemd/system/*.wants/leaseward.service
    power_on m1
    refuses_start m1 nginx
    not has_processes m1 part
    ok "the release's guards keep its enabled units from starting without an agent"

    on m1 systemctl start leaseward
    eventually runs web nginx m1
    eventually has_processes m1 part
    eventually prints '^m1$' get 10.0.0.50
    [ "$(field web token)" -gt "$(<"$recording/fencing-token")" ]
    lw server diff -f web.toml >log 2>&1
    ok "the server runs again under a newer token, and its file still equals the stored spec"

    remove web
    eventually not compgen -G 'm1/root/etc/systemd/system/*.d/zz-leaseward*'
    ok "removing the server removes the release's guards"
}
