---
argument_specs:
  main:
    short_description: Install Leaseward, form a secure cluster and apply a folder of specs
    options:
      leaseward_group:
        description: Inventory group with every host of the cluster.
      leaseward_package:
        description: Path of the .deb or .rpm file on the controller. If empty, a missing package comes from the host's APT sources.
      leaseward_folder:
        description: Path of the folder of specs on the controller. If empty, nothing is applied.
      leaseward_prune:
        description: Stop and remove the objects that the folder lacks.
        type: bool
      leaseward_name:
        description: Name of the machine.
      leaseward_role:
        description: Role with which the host joins.
        choices: [voter, witness, member]
      leaseward_advertise:
        description: Address at which the other hosts reach this one. If empty, it is detected.
      leaseward_setup_flags:
        description: More arguments for both init and join.
        type: list
        elements: str
      leaseward_settings:
        description: Agent settings as TOML, without the sections that init and join write.
      leaseward_replace:
        description: Let a host without data replace the machine of the same name.
        type: bool
      leaseward_retries:
        description: How often to check again, a second apart, while waiting for the cluster.
        type: int
