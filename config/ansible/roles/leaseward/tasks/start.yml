---
- name: Write the settings
  ansible.builtin.import_tasks: settings.yml

- name: Start the agent with these settings
  ansible.builtin.systemd:
    name: leaseward
    state: restarted
    enabled: true

- name: Record that no restart is due
  ansible.builtin.file:
    path: /run/leaseward-restart-due
    state: absent
  when: leaseward_plan.restart
