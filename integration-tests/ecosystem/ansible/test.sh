#!/usr/bin/env bash
# Ansible's kubernetes.core collection manages a Deployment, and copies a file to and from its pod.
source "$(dirname "$0")/../lib.sh"

export PYTHONPATH=$CACHE_DIR/ironclad-ansible ANSIBLE_HOME=$SCRATCH/home ANSIBLE_REMOTE_TEMP=$SCRATCH/remote LC_ALL=C.UTF-8

run_playbook() {
  # Ansible rejects non-blocking standard streams, hence the pipe.
  /usr/bin/python3 -m ansible playbook playbook.yaml -e "name_suffix=$1 scratch=$SCRATCH" </dev/null 2>&1 | cat
  cmp "$SCRATCH/sent" "$SCRATCH/$1"
}

add_shell
load_image shell sh
head -c 300000 /dev/urandom >"$SCRATCH/sent"
run_playbook first

restart_control_plane
run_playbook second
