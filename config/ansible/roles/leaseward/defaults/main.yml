---
# meta/argument_specs.yml describes each variable.
leaseward_group: leaseward
leaseward_package: ""
leaseward_folder: ""
leaseward_prune: false
leaseward_name: "{{ inventory_hostname }}"
leaseward_role: voter
leaseward_advertise: ""
leaseward_setup_flags: []
leaseward_settings: ""
leaseward_replace: false
leaseward_retries: 60
