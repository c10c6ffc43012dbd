---
# No agent runs on these hosts, so they can all change at once.
- name: Install the package
  ansible.builtin.include_tasks: package.yml
  when: leaseward_needs_package

- name: Create the cluster
  ansible.builtin.command:
    argv: "{{ ['leaseward', 'init', '--machines', '1'] + leaseward_flags }}"
  when: not leaseward_enrolled and inventory_hostname == leaseward_seed
  changed_when: true

- name: Start the hosts that are already in the cluster
  ansible.builtin.include_tasks: start.yml
  when: leaseward_here.enrolled or inventory_hostname == leaseward_seed

- name: Join the other hosts
  ansible.builtin.include_tasks: join.yml
  when: not leaseward_here.enrolled and inventory_hostname != leaseward_seed

- name: Wait for the host
  ansible.builtin.import_tasks: ready.yml

- name: Wait until a new cluster can survive the loss of a node
  ansible.builtin.command: "{{ leaseward_cli }} status -o json"
  register: leaseward_status
  until: leaseward_status is not failed
  retries: "{{ leaseward_retries }}"
  delay: 1
  changed_when: false
  failed_when: leaseward_cluster.leader is none or (leaseward_cluster.voters | length < 3 and leaseward_nodes | length >= 3)
  when: not leaseward_enrolled and inventory_hostname == leaseward_seed
