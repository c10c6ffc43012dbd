# shellcheck shell=bash
# The RPM package, made from the binary of the Debian package. The hosts run Debian, with its builds of the RPM tools.
: "${package:?}" "${repository:?}"

# The commands of the manual. Each host uses another package manager.
zypper_install='zypper --non-interactive install --allow-unsigned-rpm'
declare -A rpm_install=([m1]='rpm --upgrade' [m2]='dnf install --assumeyes' [m3]=$zypper_install)
declare -A rpm_reinstall=([m1]='rpm --reinstall' [m2]='dnf reinstall --assumeyes' [m3]="$zypper_install --force")
declare -A rpm_remove=([m1]='rpm --erase' [m2]='dnf remove --assumeyes' [m3]='zypper --non-interactive remove')

# Builds two versions with different binaries, as old.rpm and new.rpm.
build_rpms() {
    local binary=unpacked/usr/bin/leaseward
    dpkg-deb --extract "$package" unpacked
    mv "$("$repository/config/rpm/build" $binary $binary 1.0.0~rc.1 . 2>log)" old.rpm
    objcopy --add-section .release=/etc/os-release $binary
    mv "$("$repository/config/rpm/build" $binary $binary 1.0.0 . 2>log)" new.rpm
}

query_rpm() { rpm --dbpath "$PWD/database" --query --package "$@"; }

# Builds NAME.rpm, a package without files: stub_rpm NAME PREAMBLE [SCRIPTLETS]
stub_rpm() {
    printf '%s\n' "Name: $1" 'Version: 1' 'Release: 1' 'Summary: Test' 'License: MIT' "$2" %description "${3:-}" %files >stub.spec
    rpmbuild -bb --define "_topdir $PWD/stubs" --define "_dbpath $PWD/database" --define "_rpmdir $PWD" \
        --define "_rpmfilename $1.rpm" stub.spec >log 2>&1
}

compare_packages() {
    # Prints the mode, owner and path of each file, and of Leaseward's own directories in /usr.
    common() {
        sed 's|/$||; s|zsh/vendor-completions|zsh/site-functions|' | awk '!/^d/ || / \/usr.*leaseward/' |
            grep -vE '/usr/share/(lintian/|licenses/|doc/leaseward/(copyright|changelog.gz))' | sort -k3
    }
    dpkg-deb --contents "$package" | awk '{ print $1, $2, substr($6, 2) }' | common >deb.list
    query_rpm --queryformat '[%{FILEMODES:perms} %{FILEUSERNAME}/%{FILEGROUPNAME} %{FILENAMES}\n]' new.rpm | common >rpm.list
    grep -qx -- '-rwxr-xr-x root/root /usr/bin/leaseward' rpm.list
    diff deb.list rpm.list >log
    ok "both packages have the same $(wc -l <rpm.list) paths, with the same modes and owners"

    prints '^libc.so.6\(GLIBC_2' query_rpm --requires new.rpm
    prints '^gzip$' query_rpm --queryformat '%{PAYLOADCOMPRESSOR}' new.rpm
    prints ' 0 errors' rpmlint --config "$repository/config/rpm/rpmlint.toml" new.rpm
    ok "the RPM requires its glibc, and rpmlint finds no error"
}

# Boots the hosts, and enters what Debian has installed in their RPM databases, so that dependencies are checked.
boot_rpm_hosts() {
    local host libraries
    power_on m1 m2 m3
    libraries=$(printf '%s\n' m1/root/usr/lib/*-linux-gnu/{ld-linux-*,libc.so.6,libm.so.6,libgcc_s.so.1} |
        /usr/lib/rpm/elfdeps --provides | xargs)
    stub_rpm base "Provides: $libraries rtld(GNU_HASH) coreutils /bin/sh /usr/bin/kill /usr/bin/pgrep"
    # Debian's rpm keeps its database in the home directory, and dnf finds no release package.
    put /etc/rpm/macros <<<'%_dbpath /var/lib/rpm'
    put /etc/dnf/vars/releasever <<<1
    for host in m1 m2 m3; do cp {base,old,new}.rpm $host/root/root; done
    fails_with 'libc.so.6.* is needed' on m1 rpm --upgrade old.rpm
    on_all rpm --install base.rpm
}

# Runs a package manager, whose exit code may hide a failed scriptlet: transact HOST COMMAND...
transact() { on "$@" >log 2>&1 && not grep -qiE 'scriptlet failed|error' log; }

# Prints the PID and the fencing token of each host's server.
rpm_servers() {
    local host
    for host in m1 m2 m3; do processes $host --exact vmstat && field on-$host token || return; done
}

runs_installed_binary() { on "$1" "[ /proc/$(main_pid "$1" leaseward)/exe -ef /usr/bin/leaseward ]"; }

# The hand-over fails on the last voter, which has no quorum.
has_no_units() { [[ $(on "$1" systemctl is-active leaseward{,-shutdown,-servers} | xargs) =~ ^inactive\ (inactive|failed)\ inactive$ ]]; }

rpm_directories() { on "$1" stat -c %N:%G:%a /etc/leaseward /etc/leaseward/hooks /var/lib/leaseward; }

install_rpms() {
    local host
    # A preset that enables every unit must not enable the agent.
    put /etc/systemd/system-preset/00-all.preset <<<'enable *'
    for host in m1 m2 m3; do
        transact $host "${rpm_install[$host]} ./old.rpm"
        mentions '^disabled$' on $host systemctl is-enabled leaseward
        eventually has_no_units $host
        [ "$(rpm_directories $host | grep -c :root:755)" = 3 ]
    done
    ok "rpm, dnf and zypper install the package, which creates its directories and starts nothing"

    # m3 keeps its settings and data on another disk.
    on m3 'mv /var/lib/leaseward /srv/data && ln -s /srv/data /var/lib/leaseward'
    on m3 'mv /etc/leaseward /srv/settings && ln -s /srv/settings /etc/leaseward'
    form_cluster 10s
    on_all 'chgrp adm /etc/leaseward/{,hooks} && chmod 750 /etc/leaseward/{,hooks}'
    for host in m1 m2 m3; do apply on-$host 'command = ["/usr/bin/vmstat", "1"]' "candidates = [\"$host\"]"; done
    eventually rpm_servers
}

upgrade_rpms() {
    local host before command agent
    before=$(rpm_servers && rpm_directories m1 && rpm_directories m2 && rpm_directories m3)
    for host in m1 m2 m3; do
        for command in "${rpm_install[$host]}" "${rpm_reinstall[$host]}"; do
            agent=$(main_pid $host leaseward)
            transact $host "$command ./new.rpm"
            [ "$(main_pid $host leaseward)" != "$agent" ]
            runs_installed_binary $host
            eventually whole
        done
        prints '^leaseward-1.0.0-1' on $host rpm --query leaseward
        on $host 'rpm --verify leaseward && systemctl is-enabled leaseward' >log 2>&1
    done
    # Longer than the lease, which only the new agents can have renewed.
    sleep 11
    diff <(echo "$before") <(rpm_servers && rpm_directories m1 && rpm_directories m2 && rpm_directories m3) >log
    ok "an upgrade and a reinstallation restart the agent, and keep the servers' PIDs and tokens, and the directories"

    before=$(rpm_servers && main_pid m1 leaseward)
    printf '%s\n' '#!/bin/sh' 'exit 101' | install /dev/stdin m1/root/usr/sbin/policy-rc.d
    transact m1 rpm --reinstall new.rpm
    transact m1 rpm --erase leaseward
    transact m1 rpm --upgrade new.rpm
    rm m1/root/usr/sbin/policy-rc.d
    on m1 systemctl enable --quiet leaseward
    [ "$(rpm_servers && main_pid m1 leaseward)" = "$before" ]
    ok "policy-rc.d keeps the agent through an upgrade and a removal"
}

# Runs the Ansible role on m1, for that host alone.
play_rpm_role() { on m1 ansible-playbook --inventory m1, --connection local site.yml; }

invalid_settings_and_role() {
    local before servers settings=m1/root/etc/leaseward/leaseward.toml
    put /root/site.yml m1 <<'END'
- hosts: all
  gather_facts: false
  roles:
    - role: /usr/share/leaseward/ansible/roles/leaseward
      leaseward_group: all
      leaseward_package: new.rpm
END
    servers=$(rpm_servers) before=$(main_pid m1 leaseward)
    cp $settings valid.toml
    echo 'unknown_key = 1' >>$settings
    mentions 'scriptlet failed' on m1 rpm --reinstall new.rpm
    fails_with 'Install the package' play_rpm_role
    grep -q 'scriptlet failed' log
    [ "$(main_pid m1 leaseward)" = "$before" ]
    ok "with invalid settings, neither the package nor the Ansible role restarts the agent"

    cp valid.toml $settings
    play_rpm_role >log 2>&1
    runs_installed_binary m1
    prints 'changed=0' play_rpm_role
    [ "$(rpm_servers)" = "$servers" ]
    ok "the role upgrades with an RPM, and a second run changes nothing"
}

guard_during_rpm() {
    apply nginx 'unit = "nginx.service"'
    await_guards nginx
    eventually runs nginx nginx
    move nginx m2
    eventually runs nginx nginx m2
    stub_rpm polite '' $'%post\nsystemctl try-restart nginx'
    stub_rpm eager '' $'%post\nsystemctl restart nginx'
    cp {polite,eager}.rpm m1/root/root
    transact m1 rpm --install polite.rpm
    mentions 'Assertion failed' on m1 rpm --install eager.rpm
    on m1 rpm --query polite eager >log
    runs nginx nginx m2 >log
    ok "on a standby, another package's scriptlet cannot start a guarded unit, and that package is installed anyway"
}

remove_rpms() {
    local host before
    # m2 goes first, while the cluster can still take over its nginx.
    for host in m2 m3 m1; do
        before=$(rpm_directories $host)
        transact $host "${rpm_remove[$host]} leaseward"
        not processes $host --exact 'vmstat|nginx'
        eventually has_no_units $host
        on $host '[ ! -e /usr/bin/leaseward -a ! -e /usr/share/leaseward -a ! -L /etc/systemd/system/*/leaseward.service ]'
        on $host '[ -s /etc/leaseward/leaseward.toml -a -s /var/lib/leaseward/tls/cert.pem ]'
        [ "$(rpm_directories $host)" = "$before" ]
        refuses_start $host nginx
        if [ $host = m2 ]; then eventually runs nginx nginx 'm[13]'; fi
    done
    ok "a removal hands the servers over, stops every unit, and keeps the settings, the data and the guards"

    on m1 'rm /etc/systemd/system/*.service.d/zz-leaseward.conf && systemctl daemon-reload'
    on m1 'systemctl start nginx && systemctl stop nginx'
    ok "a unit starts again once its guard is deleted"

    for host in m1 m2 m3; do transact $host "${rpm_install[$host]} ./new.rpm"; done
    on_all systemctl enable --now leaseward
    eventually whole
    eventually rpm_servers
    ok "after another installation, the cluster resumes from its data"
}

scenario_rpm() {
    build_rpms
    compare_packages
    boot_rpm_hosts
    install_rpms
    upgrade_rpms
    invalid_settings_and_role
    guard_during_rpm
    remove_rpms
}
