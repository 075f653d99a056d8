#!/bin/sh
# `kubeconfig` in the node image: waits until the node is ready, and runs `ironclad kubeconfig` with the same flags.
deadline=$(($(date +%s) + 120))
until status=$(ironclad status 2>&1); do
    if [ "$(date +%s)" -ge $deadline ]; then
        printf '%s\n' "$status" "error: the node is not ready after two minutes. See 'docker logs'." >&2
        exit 1
    fi
    sleep 1
done
exec ironclad kubeconfig "$@"
