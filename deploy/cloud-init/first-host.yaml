#cloud-config
# Creates a cluster on its first control-plane host. See docs/operations/ansible-and-cloud-init.md.
# ironclad.example is a placeholder: replace it by the address of a release.

write_files:
  - path: /etc/ironclad/ironclad.toml
    permissions: "0600"
    content: |
      [cluster]
      # The names and addresses by which clients reach the API, such as that of a load balancer.
      tls_san = ["k8s.example.com"]

runcmd:
  - |
    set -eu
    curl --fail --silent --show-error --location --retry 5 --retry-all-errors \
      --output /run/ironclad-install.sh https://ironclad.example/install.sh
    sh /run/ironclad-install.sh
    ironclad install
