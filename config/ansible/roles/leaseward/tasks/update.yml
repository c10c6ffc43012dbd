---
- name: Update {{ leaseward_turn }}
  when: inventory_hostname == leaseward_turn
  block:
    # Not `wait cluster=healthy`: this run may be the fix for an unrelated warning.
    - name: Wait until every other voter is up and has caught up
      ansible.builtin.command: "{{ leaseward_cli }} status -o json"
      delegate_to: "{{ leaseward_seed }}"
      register: leaseward_status
      until: leaseward_status is not failed
      retries: "{{ leaseward_retries }}"
      delay: 1
      changed_when: false
      failed_when: >-
        leaseward_cluster.leader is none
        or leaseward_cluster.voters | rejectattr('up') | rejectattr('name', 'eq', leaseward_name) | list != []
        or leaseward_cluster.problems | default([]) | selectattr('kind', 'in', ['voter_starting', 'voter_behind', 'voters_apart'])
        | rejectattr('object', 'eq', 'node/' ~ leaseward_name) | list != []

    - name: Transfer leadership
      ansible.builtin.command: "{{ leaseward_cli }} node transfer-leader --yes"
      when: leaseward_cluster.leader == leaseward_name and leaseward_cluster.voters | length > 1
      changed_when: true

    - name: Upgrade the package, which restarts the agent
      when: leaseward_needs_package
      block:
        - name: Install the package
          ansible.builtin.import_tasks: package.yml

        - name: Wait for the host
          ansible.builtin.import_tasks: ready.yml

    - name: Change the settings
      when: leaseward_plan.restart
      block:
        - name: Record that a restart is due, in case the run is interrupted
          ansible.builtin.file:
            path: /run/leaseward-restart-due
            state: touch
            mode: "0644"

        - name: Restart the agent
          ansible.builtin.import_tasks: start.yml

        - name: Wait for the host
          ansible.builtin.import_tasks: ready.yml
