---
# Invariants:
# - A cluster is created only if every host of the group takes part, and none has been in a cluster.
# - Running agents restart one at a time, and only while every other voter is up.
# - Each step is decided from the state of the hosts, so a failed run can be repeated.
- name: Set up Leaseward
  any_errors_fatal: true
  block:
    - name: Inspect the hosts
      ansible.builtin.import_tasks: inspect.yml

    - name: Set up the hosts without a running agent
      ansible.builtin.include_tasks: setup.yml
      when: not leaseward_here.running and not ansible_check_mode

    - name: Update the running agents one at a time, with the leader last
      ansible.builtin.include_tasks: update.yml
      loop: "{{ leaseward_outdated | reject('in', leaseward_leaders) | list + leaseward_leaders }}"
      loop_control:
        loop_var: leaseward_turn
      # Every host includes every turn, which keeps the turns in order.
      vars:
        leaseward_states: "{{ ansible_play_batch | map('extract', hostvars, 'leaseward_plan') | selectattr('outdated') | list }}"
        leaseward_outdated: "{{ leaseward_states | map(attribute='host') | list }}"
        leaseward_leaders: "{{ leaseward_states | selectattr('leads') | map(attribute='host') | list }}"
      when: not ansible_check_mode

    - name: Start the agent at boot
      ansible.builtin.systemd:
        name: leaseward
        enabled: true
      when: leaseward_here.running

    - name: Apply the folder, after the last host
      ansible.builtin.include_tasks: folder.yml
      when:
        - leaseward_folder != ''
        - inventory_hostname == ansible_play_hosts[-1]
        - not ansible_check_mode or leaseward_found[leaseward_seed].running
