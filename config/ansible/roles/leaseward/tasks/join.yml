---
- name: Find the leader
  ansible.builtin.command: "{{ leaseward_cli }} status -o json"
  delegate_to: "{{ leaseward_seed }}"
  register: leaseward_status
  until: leaseward_status is not failed
  retries: "{{ leaseward_retries }}"
  delay: 1
  changed_when: false
  failed_when: leaseward_cluster.leader is none

- name: Create a join token
  ansible.builtin.command: >-
    {{ leaseward_cli }} token create {{ leaseward_name | quote }} --join --role {{ leaseward_role }} --ttl 10m
    {{ '--replace' if leaseward_replace | bool else '' }}
  delegate_to: "{{ leaseward_seed }}"
  register: leaseward_token
  no_log: true
  changed_when: true
  failed_when: false

- name: Join the cluster
  ansible.builtin.command:
    argv: "{{ ['leaseward', 'join', leaseward_leader.peer_address, '--token-file', '/dev/stdin'] + leaseward_flags }}"
    stdin: "{{ leaseward_token.stdout }}"
  vars:
    leaseward_leader: "{{ leaseward_nodes | selectattr('name', 'eq', leaseward_cluster.leader) | selectattr('up') | first }}"
  when: leaseward_token.rc == 0
  register: leaseward_joined
  no_log: true
  changed_when: true
  failed_when: false

- name: Report why the host could not join
  ansible.builtin.fail:
    msg: >-
      {{ leaseward_joined.stderr | default(leaseward_token.stderr) }}
      {{ '(If this host lost its disk, run again with -e leaseward_replace=true.)' if leaseward_joined.rc | default(0) == 5 else '' }}
  when: leaseward_joined.rc | default(1) != 0

- name: Start the agent
  ansible.builtin.import_tasks: start.yml
