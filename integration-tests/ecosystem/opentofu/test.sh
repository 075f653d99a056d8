#!/usr/bin/env bash
# OpenTofu's Kubernetes provider creates, updates and destroys objects, and sees no drift in between.
source "$(dirname "$0")/../lib.sh"

export KUBE_CONFIG_PATH=$KUBECONFIG TF_CLI_CONFIG_FILE=$SCRATCH/tofurc TF_CLI_ARGS=-no-color
tofu() { "$CONDA_DIR/bin/tofu" -chdir="$SCRATCH" "$@"; }

# apply GREETING
apply() {
  export TF_VAR_greeting=$1
  tofu apply -auto-approve
  eventually prints "*$1*" curl -fsS --max-time 5 "$(tofu output -raw url)"
  tofu plan -detailed-exitcode
}

# The override replaces `tofu init`, which would download the provider.
provider=$(find "$CONDA_DIR/plugins" -type f -name 'terraform-provider-kubernetes*')
cat >"$TF_CLI_CONFIG_FILE" <<HCL
provider_installation {
  dev_overrides { "hashicorp/kubernetes" = "${provider%/*}" }
}
HCL
cp main.tf "$SCRATCH"
apply first

restart_control_plane
apply second
tofu destroy -auto-approve
prints '' kubectl get namespace shop --ignore-not-found
