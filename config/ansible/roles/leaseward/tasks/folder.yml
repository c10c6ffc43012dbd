---
# Each run uses a new private copy, so neither deleted files nor secrets stay on the node.
- name: Apply the folder
  delegate_to: "{{ leaseward_seed }}"
  vars:
    leaseward_specs: "-f {{ leaseward_copy.path | quote }} {{ '--prune' if leaseward_prune | bool else '' }}"
  block:
    - name: Create a private directory
      ansible.builtin.tempfile:
        state: directory
        path: /run
        prefix: leaseward-specs.
      register: leaseward_copy
      check_mode: false
      changed_when: false

    - name: Copy the folder
      ansible.builtin.copy:
        src: "{{ leaseward_folder }}/"
        dest: "{{ leaseward_copy.path }}"
        local_follow: true
        mode: "0600"
        directory_mode: "0700"
      diff: false
      check_mode: false
      changed_when: false

    - name: Apply the specs
      ansible.builtin.command: >-
        {{ leaseward_cli }} apply {{ leaseward_specs }} --yes -o json {{ '--dry-run' if ansible_check_mode else '' }}
      register: leaseward_applied
      check_mode: false
      changed_when: leaseward_applied.rc == 0 and (leaseward_applied.stdout | from_json)['items'] != []

    - name: Show the changes  # noqa: no-handler
      ansible.builtin.debug:
        msg: "{{ leaseward_applied.stdout | from_json }}"
      when: leaseward_applied is changed
  always:
    - name: Remove the copy
      ansible.builtin.file:
        path: "{{ leaseward_copy.path }}"
        state: absent
      when: leaseward_copy.path is defined
      check_mode: false
      changed_when: false
