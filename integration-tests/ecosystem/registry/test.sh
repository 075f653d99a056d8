#!/usr/bin/env bash
# The cluster's registry passes the OCI conformance suite, and works with crane, skopeo, Buildah and Helm.
source "$(dirname "$0")/../lib.sh"

registry=$(kubectl config view -o 'jsonpath={.clusters[0].cluster.server}') && registry=${registry#https://}
export SSL_CERT_FILE=$CLUSTER_DIR/pki/ca.crt DOCKER_CONFIG=$SCRATCH/docker HOME=$SCRATCH PATH=$GO_BIN:$PATH
export REGISTRY_AUTH_FILE=$DOCKER_CONFIG/config.json CONTAINERS_STORAGE_CONF=$SCRATCH/storage.conf
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/graph"\nrunroot = "%s/run"\n' "$SCRATCH" "$SCRATCH" >"$CONTAINERS_STORAGE_CONF"

# create_user NAMESPACE NAME ROLE
create_user() {
  kubectl create serviceaccount -n "$1" "$2"
  kubectl create rolebinding -n "$1" "$2" --clusterrole "$3" --serviceaccount "$1:$2"
}
log_in() { kubectl create token -n "$1" "$2" | crane auth login "$registry" --username any --password-stdin 2>/dev/null; }

# conformance HOST:PORT [VARIABLE=VALUE...]: prints the suite's summary.
conformance() {
  (cd "$SCRATCH" && env OCI_REGISTRY="$1" OCI_REPO1=shop/first OCI_REPO2=shop/second OCI_LOG=error "${@:2}" "$GO_BIN/conformance") >"$SCRATCH/report" 2>&1 || true
  sed -n '/^OCI Conformance Result/,/^Data conformance/p' "$SCRATCH/report"
}

# build TEXT: builds the image `app`, which prints the text.
build() {
  echo "$1" >"$SCRATCH/context/message"
  buildah build --quiet --layers --tag app "$SCRATCH/context"
}

# runs NAMESPACE IMAGE TEXT
runs() {
  kubectl run -n "$1" app --restart Never --image "$2"
  eventually prints "$3" kubectl logs -n "$1" app
  kubectl delete pod -n "$1" app
}
why() { ironclad why "$@" || true; }

for namespace in shop other; do
  kubectl create namespace $namespace
  create_user $namespace developer edit
done
create_user shop reader ironclad:image-puller
mkdir "$SCRATCH/context" && cp /bin/busybox "$SCRATCH/context"
printf '%s\n' 'FROM scratch' 'COPY busybox /' 'COPY message /' 'CMD ["/busybox", "cat", "/message"]' >"$SCRATCH/context/Dockerfile"

step "the conformance suite, with Debian's registry as the reference"
echo "{version: 0.1, log: {level: error, accesslog: {disabled: true}}, storage: {inmemory: {}, delete: {enabled: true}}, http: {addr: '127.0.0.1:5000'}}" >"$SCRATCH/reference.yaml"
setpriv --pdeathsig KILL env -u REGISTRY_AUTH_FILE docker-registry serve "$SCRATCH/reference.yaml" 2>/dev/null &
eventually curl -fsS 127.0.0.1:5000/v2/
conformance 127.0.0.1:5000 OCI_TLS=disabled | head -n 9
kill $!

# Blobs are deleted only by garbage collection, which the specification allows.
conformance "$registry" OCI_USERNAME=any OCI_PASSWORD="$(kubectl create token -n shop developer)" OCI_API_BLOBS_DELETE=false \
  OCI_API_{BLOBS_DIGEST_HEADER,BLOBS_UPLOAD_CANCEL,MANIFESTS_DIGEST_HEADER}=true
grep -q '^OCI Conformance Result: Pass' "$SCRATCH/report" || fail "$(grep -A 3 -E 'FAIL|Error' "$SCRATCH/report" | head -n 60)"

step "push with each client"
build one
log_in shop developer
buildah push --quiet app "docker://$registry/shop/app:buildah"
skopeo copy --quiet "docker://$registry/shop/app:buildah" "docker://$registry/shop/copy:skopeo"
crane index append --manifest "$registry/shop/app:buildah" --tag "$registry/shop/app:index"
prints $'buildah\nindex' crane ls "$registry/shop/app"
crane validate --remote "$registry/shop/copy:skopeo"
for image in app:buildah app:index copy:skopeo; do runs shop ironclad.internal/shop/$image one; done

helm create "$SCRATCH/chart" && helm package "$SCRATCH/chart" --destination "$SCRATCH"
helm push "$SCRATCH/chart-0.1.0.tgz" "oci://$registry/shop/charts"
prints '*version: 0.1.0*' helm show chart "oci://$registry/shop/charts/chart"

step "only missing layers travel, and a new :latest starts"
prints '*pushed: sent *[kM]B for*' ironclad image push --engine buildah -n shop app
runs shop ironclad.internal/shop/app one
build two
prints '*pushed: sent *' ironclad image push --engine buildah -n shop app
prints '*pushed: the cluster had all*' ironclad image push --engine buildah -n shop app
runs shop ironclad.internal/shop/app:latest two

step "RBAC decides, also for an image that the node has"
log_in shop reader
crane digest "$registry/shop/app"
rejected 'cannot push' crane tag "$registry/shop/app" stolen
rejected 'cannot delete' crane delete "$registry/shop/app:buildah"
log_in other developer
rejected 'cannot pull' crane manifest "$registry/shop/app"
crane auth logout "$registry"
rejected UNAUTHORIZED crane manifest "$registry/shop/app"

log_in shop developer
pinned=ironclad.internal/shop/app@$(crane digest "$registry/shop/app")
layer=$(crane manifest "$registry/shop/app" | grep -o 'sha256:[0-9a-f]*' | tail -n 1)
log_in other developer
prints 202 curl -sS -o /dev/null -w '%{http_code}' -X POST -u "any:$(kubectl create token -n other developer)" --cacert "$SSL_CERT_FILE" \
  "https://$registry/v2/other/app/blobs/uploads/?mount=$layer&from=shop/app"
rejected BLOB_UNKNOWN crane blob "$registry/other/app@$layer"

for policy in IfNotPresent Never; do
  kubectl run -n other "${policy,,}" --restart Never --image "$pinned" --image-pull-policy $policy
  eventually prints '*Image*' field '.status.containerStatuses[0].state.waiting.reason' pod -n other "${policy,,}"
done
kubectl create rolebinding -n shop other --clusterrole ironclad:image-puller --group system:serviceaccounts:other
runs other "$pinned" two
kubectl delete pods -n other --all

step "a namespace has a quota"
kubectl annotate namespace other ironclad.io/image-quota=100Ki
rejected quota ironclad image push --engine buildah -n other app

step "what nothing refers to is collected"
kubectl create deployment -n shop pinned --replicas 0 --image "$pinned"
build three && ironclad image push --engine buildah -n shop app
log_in shop developer
unused=shop/app@$(crane digest "$registry/shop/app")
ironclad image delete ironclad.internal/shop/app
sleep 1
ironclad image prune --older-than 0s
rejected MANIFEST_UNKNOWN crane manifest "$registry/$unused"
crane export "$registry/${pinned#*/}" /dev/null
crane validate --remote "$registry/shop/app:index"

step "a namespace that was deleted and recreated gets its images back"
prints '*pushed images: backed up*' ironclad backup create --data-dir "$CLUSTER_DIR"
# shellcheck disable=SC2012 # find cannot sort, and the names are plain.
backup=$(ls -t "$CLUSTER_DIR"/backups/*.tar* | head -n 1)
prints '*pushed images are intact*' ironclad backup verify --data-dir "$CLUSTER_DIR" "$backup"
prints '*images*on 1 node, backed up*' ironclad status --data-dir "$CLUSTER_DIR"
kubectl delete namespace shop
ironclad image prune --older-than 0s
prints '' find "$CLUSTER_DIR/node/registry" -path '*/shop_*' -type f -size +100k

restart_control_plane
kubectl create namespace shop
ironclad backup restore --data-dir "$CLUSTER_DIR" --namespace shop "$backup"
log_in shop developer
crane validate --remote "$registry/shop/copy:skopeo"

kubectl run -n shop missing --image ironclad.internal/shop/missing:1
eventually prints '*ironclad image push*' why -n shop pod/missing
