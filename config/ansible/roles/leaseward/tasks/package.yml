---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ leaseward_package_file }}"
    dest: /var/cache/leaseward/
    mode: "0644"
    directory_mode: "0755"
  diff: false
  when: leaseward_package != ''

# The apt module would skip another build with the same version number.
- name: Install the package
  ansible.builtin.shell: |
    set -e
    install() { apt-get install --yes --quiet --reinstall -o DPkg::Lock::Timeout=120 "${file:-leaseward}"; }
    agent() { systemctl show --property MainPID --value leaseward; }
    before=$(agent)
    case $file in
        *.rpm) rpm --upgrade --replacepkgs --replacefiles "$file" ;;
        *) install || { apt-get update --quiet; install; } ;;
    esac
    # policy-rc.d may have left the restart to the administrator. Or the settings are invalid, which rpm only warns of.
    if [ "$before" != 0 ] && [ "$(agent)" = "$before" ]; then
        /usr/bin/leaseward agent --check --config /etc/leaseward/leaseward.toml
        systemctl restart leaseward
    fi
    if [ -n "$file" ]; then
        echo "$checksum" >/var/cache/leaseward/installed
        rm "$file"
    fi
  environment:
    DEBIAN_FRONTEND: noninteractive
    file: "{{ '/var/cache/leaseward/' + leaseward_package | basename if leaseward_package else '' }}"
    checksum: "{{ leaseward_deb.stat.checksum | default('') }}"
  changed_when: true
