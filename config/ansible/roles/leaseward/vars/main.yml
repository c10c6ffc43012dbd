---
# The socket needs no token, and cannot lead to another cluster as root's context could.
leaseward_cli: leaseward --addr unix:/run/leaseward/agent.sock
leaseward_hosts: "{{ groups[leaseward_group] | default([]) }}"
leaseward_flags: >-
  {{ ['--yes', '--no-start', '--name', leaseward_name]
     + (['--advertise', leaseward_advertise] if leaseward_advertise else []) + leaseward_setup_flags }}
leaseward_package_file: "{{ lookup('ansible.builtin.first_found', leaseward_package) }}"

# The hosts as the run found them; see files/inspect.
leaseward_here: "{{ leaseward_found[inventory_hostname] }}"
leaseward_used: "{{ leaseward_found | dict2items | selectattr('value.used') | map(attribute='key') | list }}"
leaseward_enrolled: "{{ leaseward_found | dict2items | selectattr('value.enrolled') | map(attribute='key') | list }}"
leaseward_responding: "{{ leaseward_found | dict2items | selectattr('value.enrolled') | selectattr('value.status') | list }}"
leaseward_needs_package: >-
  {{ not leaseward_here.installed or (leaseward_package != '' and leaseward_here.package != leaseward_deb.stat.checksum) }}

# The latest result of `status`, which exits with 1 for a cluster that is only degraded. A wait must have its whole
# condition in `failed_when`: if that is false, Ansible continues even after the last retry of `until`.
leaseward_cluster: "{{ leaseward_status.stdout | from_json if leaseward_status.stdout | default('') else {'leader': none} }}"
leaseward_nodes: "{{ leaseward_cluster.voters + leaseward_cluster.learners }}"
