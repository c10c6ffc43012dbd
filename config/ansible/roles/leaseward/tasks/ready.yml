---
# A node reports a leader only once it has caught up with that leader.
- name: Wait until the node has caught up
  ansible.builtin.command: "{{ leaseward_cli }} status -o json"
  register: leaseward_status
  until: leaseward_status is not failed
  retries: "{{ leaseward_retries }}"
  delay: 1
  changed_when: false
  failed_when: leaseward_cluster.leader is none
  when: leaseward_role != 'member'

- name: Wait until the member is connected
  ansible.builtin.command: "{{ leaseward_cli }} machine get {{ leaseward_name | quote }} -o field=.connected"
  delegate_to: "{{ leaseward_seed }}"
  register: leaseward_machine
  until: leaseward_machine.stdout == 'true'
  retries: "{{ leaseward_retries }}"
  delay: 1
  changed_when: false
  when: leaseward_role == 'member'
