control_plane:
  hosts:
    n1: {ansible_host: 192.0.2.1}
    n2: {ansible_host: 192.0.2.2}
    n3: {ansible_host: 192.0.2.3}
  vars:
    # The contents of /etc/ironclad/ironclad.toml.
    ironclad_config: |
      [cluster]
      api_vip = "192.0.2.100"

workers:
  hosts:
    n4: {ansible_host: 192.0.2.4}

all:
  vars:
    # A placeholder: replace it by the address of a release.
    ironclad_url: https://ironclad.example
