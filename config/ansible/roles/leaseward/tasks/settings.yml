---
- name: Keep leaseward_settings in the settings file
  ansible.builtin.blockinfile:
    path: /etc/leaseward/leaseward.toml
    block: "{{ leaseward_settings }}"
    # A later join appends its sections, which must stay outside the block.
    insertbefore: BOF
    validate: leaseward agent --check --config %s
  # The lines around the block may hold a database password.
  diff: false
  register: leaseward_block
