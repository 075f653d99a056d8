#cloud-config
# Joins a host to a cluster. See docs/operations/ansible-and-cloud-init.md.
# ironclad.example is a placeholder: replace it by the address of a release.
#
# Replace JOIN_COMMAND by the line that `ironclad token create` prints, with --control-plane for a control-plane host.

write_files:
  - path: /etc/ironclad/ironclad.toml
    permissions: "0600"
    content: |
      [cluster]
      # Keep this section the same as on the first host.
      tls_san = ["k8s.example.com"]
  - path: /run/ironclad-join
    permissions: "0600"
    content: |
      JOIN_COMMAND

runcmd:
  - |
    set -eu
    curl --fail --silent --show-error --location --retry 5 --retry-all-errors \
      --output /run/ironclad-install.sh https://ironclad.example/install.sh
    sh /run/ironclad-install.sh

    # The token goes into the environment, because every user can read a command line.
    IRONCLAD_TOKEN=$(sed -n 's/.* --token \([^ ]*\).*/\1/p' /run/ironclad-join)
    flags=$(sed -n 's/^ironclad join \(.*\) --token [^ ]*/\1/p' /run/ironclad-join)
    rm /run/ironclad-join

    # Without these flags, the host would create a cluster of its own.
    [ -n "$flags" ] || { echo "the user data has no join command" >&2; exit 1; }
    IRONCLAD_TOKEN=$IRONCLAD_TOKEN ironclad install $flags
