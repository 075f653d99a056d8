#!/usr/bin/env bash
# Argo CD syncs an application from Git, repairs drift, prunes and deletes it.
source "$(dirname "$0")/../lib.sh"

# commit: commits standard input as the application's only manifest, and waits until Argo CD has synced it.
commit() {
  local revision
  revision=$(kubectl exec -i argocd -c repo-server -- sh -ec 'git init -q -b main /tmp/repository; cd /tmp/repository
    cat >hello.yaml; git add .; git -c user.name=test -c user.email=test@example.com commit -qm update; git rev-parse HEAD')

  kubectl apply -f application.yaml
  kubectl annotate --overwrite application hello argocd.argoproj.io/refresh=hard
  eventually prints "$revision Synced Healthy" \
    kubectl get application hello -o jsonpath='{.status.sync.revision} {.status.sync.status} {.status.health.status}'
}

add_shell
add_binaries "$CONDA_DIR/bin/argocd" /usr/bin/{git,git-upload-pack,redis-server}
load_image argocd argocd
kubectl apply -f argocd.yaml
kubectl wait --for condition=Ready --timeout ${TIMEOUT_SECONDS}s pod/argocd

step "sync"
example=../../../docs/examples/hello.yaml
commit <$example
prints 3 field .status.readyReplicas -n hello deployment hello

restart_control_plane

step "repair drift"
kubectl delete -n hello configmap hello
eventually kubectl get -n hello configmap hello

step "update and prune"
sed 's/replicas: 3/replicas: 1/; s/hello-outside/hello-renamed/; /nodePort/s/30080/30081/' $example | commit
prints 1 field .spec.replicas -n hello deployment hello
prints 'hello hello-renamed' field '.items[*].metadata.name' -n hello services

step "delete"
kubectl delete application hello --timeout ${TIMEOUT_SECONDS}s
prints '' kubectl get namespace hello --ignore-not-found
