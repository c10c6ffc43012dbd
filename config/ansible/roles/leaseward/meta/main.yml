---
galaxy_info:
  author: The Leaseward project
  namespace: leaseward
  description: Installs Leaseward, forms a secure cluster and applies a folder of specs
  license: Apache-2.0 OR MIT
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
dependencies: []
