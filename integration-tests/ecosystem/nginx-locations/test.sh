#!/usr/bin/env bash
# Serves random paths of hosts with regular expressions from the built-in controller, and from nginx with the locations
# that ingress-nginx would write. SEED repeats a run.
source "$(dirname "$0")/../lib.sh"

/usr/bin/python3 compare.py "$(node_ip)" "$CACHE_DIR/ironclad-nginx/usr/sbin/nginx" "$SCRATCH" "${SEED:-$RANDOM}"
