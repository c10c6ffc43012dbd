---
# Changes nothing. Sets leaseward_found, leaseward_plan and leaseward_seed, the node that runs the cluster's commands.
# Other strategies would restart the agents together. They reject this module, even if it is skipped.
- name: Require the linear strategy
  ansible.builtin.pause:
  when: false

- name: Check the inventory
  ansible.builtin.assert:
    that: inventory_hostname in leaseward_hosts
    fail_msg: >-
      {{ inventory_hostname }} is not in the group '{{ leaseward_group }}'.
      Set leaseward_group to the group that has every host of the cluster.
    quiet: true

- name: Inspect every host of the group, even outside --limit  # noqa: run-once[task]
  ansible.builtin.command:
    cmd: sh
    stdin: "{{ lookup('ansible.builtin.file', role_path + '/files/inspect') }}"
  delegate_to: "{{ leaseward_host }}"
  loop: "{{ leaseward_hosts }}"
  loop_control:
    loop_var: leaseward_host
  run_once: true
  ignore_unreachable: true
  # Without this, run_once ends the play at an unreachable host all the same.
  ignore_errors: true
  check_mode: false
  changed_when: false
  register: leaseward_inspected

- name: Record the state of the hosts  # noqa: run-once[task]
  ansible.builtin.set_fact:
    leaseward_found: >-
      {{ dict(leaseward_reached | map(attribute='leaseward_host')
              | zip(leaseward_reached | map(attribute='stdout') | map('from_json'))) }}
  vars:
    leaseward_reached: "{{ leaseward_inspected.results | selectattr('rc', 'defined') | rejectattr('rc') | list }}"
  run_once: true

- name: Refuse an unsafe run
  ansible.builtin.fail:
    msg: "{{ leaseward_refusal }}"
  when: leaseward_refusal | default('', true) | trim != ''
  vars:
    leaseward_absent: "{{ leaseward_hosts | difference(leaseward_found | list | intersect(ansible_play_hosts)) }}"
    # A single host with data and no settings may be an interrupted init, which init itself checks.
    leaseward_refusal: >-
      {% if inventory_hostname not in leaseward_found %}
      Cannot inspect {{ inventory_hostname }}; the cause is above. Repair the host, or leave it out with --limit.
      {% elif leaseward_responding | map(attribute='value.status.cluster') | unique | length > 1 %}
      The hosts of '{{ leaseward_group }}' belong to different clusters. Give each cluster its own leaseward_group.
      {% elif not leaseward_enrolled and leaseward_absent %}
      Refusing to create a cluster without {{ leaseward_absent | join(', ') }}, which may already have one.
      Make every host reachable, and run without --limit.
      {% elif not leaseward_enrolled and (leaseward_used[1:] or leaseward_found.values() | selectattr('configured') | list) %}
      Refusing to create a cluster: found settings or data on {{ leaseward_used | join(', ') }}, but no enrolled host.
      Restore a backup or move the cluster to TLS. To start over, empty /etc/leaseward and /var/lib/leaseward.
      {% endif %}

- name: Compute the checksum of the package
  ansible.builtin.stat:
    path: "{{ leaseward_package_file }}"
    follow: true
    checksum_algorithm: sha256
    get_mime: false
    get_attributes: false
  delegate_to: localhost
  vars:
    ansible_become: false
  when: leaseward_package != ''
  register: leaseward_deb

- name: Compare the settings
  ansible.builtin.import_tasks: settings.yml
  check_mode: true
  when: leaseward_here.running

- name: Plan to install, join, start or update
  ansible.builtin.set_fact:
    leaseward_plan:
      host: "{{ inventory_hostname }}"
      role: "{{ leaseward_role }}"
      leads: "{{ leaseward_here.status.leader | default('') == leaseward_name }}"
      restart: "{{ leaseward_restart }}"
      outdated: "{{ leaseward_here.running and (leaseward_needs_package or leaseward_restart) }}"
  vars:
    leaseward_restart: "{{ leaseward_block.changed or leaseward_here.restart_due }}"
  changed_when: not leaseward_here.running or leaseward_needs_package or leaseward_restart

- name: Choose the node that runs the cluster's commands
  ansible.builtin.set_fact:
    leaseward_seed: >-
      {{ (leaseward_responding | selectattr('value.status.leader') | map(attribute='key') | list
          + leaseward_voters | select('in', leaseward_enrolled or leaseward_used or leaseward_hosts) | list + ['']) | first }}
  vars:
    leaseward_voters: >-
      {{ ansible_play_batch | map('extract', hostvars, 'leaseward_plan')
         | selectattr('role', 'eq', 'voter') | map(attribute='host') | list }}

- name: Require a voter
  ansible.builtin.fail:
    msg: No node has a leader, and this run has no voter to start. Include the cluster's voters in the run.
  when: leaseward_seed == ''
