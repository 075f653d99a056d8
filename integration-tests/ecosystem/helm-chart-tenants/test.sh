#!/usr/bin/env bash
# A tenant cannot steer a HelmChart, and a release is upgraded and uninstalled whatever else happens in its namespace.
source "$(dirname "$0")/../lib.sh"

manifests=$CLUSTER_DIR/manifests
mkdir -p "$SCRATCH/chart/templates" "$manifests"
echo '{apiVersion: v2, name: hello, version: 1.0.0}' >"$SCRATCH/chart/Chart.yaml"
cat >"$SCRATCH/chart/templates/all.yaml" <<'YAML'
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "hello-{{ .Release.Name }}", labels: {text: "{{ .Values.text }}"}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: "{{ .Release.Name }}"}
spec:
  replicas: 0
  selector: {matchLabels: {a: b}}
  template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: absent, imagePullPolicy: Never}]}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: "goodbye-{{ .Release.Name }}", annotations: {helm.sh/hook: pre-delete}}
YAML
content=$(tar -C "$SCRATCH" -cz chart | base64 -w0)

# chart NAMESPACE NAME FIELDS
chart() {
  echo "{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: $2, namespace: $1}, spec: {chartContent: $content, $3}}"
}
# revision KIND RELEASE NUMBER: prints an object that Helm would take for a revision.
revision() {
  echo "{apiVersion: v1, kind: $1, metadata: {name: sh.helm.release.v1.$2.v$3, labels: {owner: helm, name: $2, version: '$3'}}}"
}
tenant() { kubectl --as tenant -n shop "$@"; }
text() { field .metadata.labels.text clusterrole "hello-$1"; }
ready() { field '.status.conditions[0].reason}: {.status.conditions[0].message' hc -n "$1" "$2"; }

kubectl create namespace shop
kubectl create rolebinding -n shop tenant --clusterrole admin --user tenant
revision Secret planted 7 | tenant create -f -
tenant create secret generic theirs --from-literal 'values=text: theirs'
kubectl create namespace vacated
revision Secret vacated 7 | kubectl create -n vacated -f -

step "Helm does not run with what a tenant has written"
{
  echo "{apiVersion: v1, kind: Secret, metadata: {name: ours, namespace: shop}, stringData: {values: 'text: ours'}}"
  echo --- && chart shop ours 'valuesSecrets: [{name: ours, keys: [values]}]'
} >"$manifests/ours.yaml"
eventually prints 'Deployed*' ready shop ours
prints ours text ours
chart shop theirs 'valuesSecrets: [{name: theirs, keys: [values]}]' | kubectl apply -f -
chart kube-system planted 'targetNamespace: shop' | kubectl apply -f -
chart kube-system maps 'targetNamespace: shop, driver: configmap, set: {text: one}' | kubectl apply -f -
eventually prints 'Failed: secret shop/theirs *RoleBinding tenant*' ready shop theirs
eventually prints 'Failed: secret shop/sh.helm.release.v1.planted.v7 *' ready kube-system planted
eventually prints 'Deployed*' ready kube-system maps

step "a tenant gains no trust by giving up its rights"
chart shop late 'valuesSecrets: [{name: late, keys: [values]}]' | kubectl apply -f -
eventually prints 'Failed: *late is missing*' ready shop late
tenant create secret generic late --from-literal 'values=text: late'
kubectl delete rolebinding -n shop tenant
chart shop late 'valuesSecrets: [{name: late, keys: [values]}], set: {a: b}' | kubectl apply -f -
eventually prints 'Failed: secret shop/late *RoleBinding tenant*' ready shop late
kubectl delete hc -n shop late
kubectl create rolebinding -n shop tenant --clusterrole admin --user tenant

chart kube-system vacated 'targetNamespace: vacated' | kubectl apply -f -
eventually prints 'Failed: secret vacated/sh.helm.release.v1.vacated.v7 *older than the chart*' ready kube-system vacated
kubectl delete hc -n kube-system vacated

step "nor by giving them up before the chart exists"
kubectl create rolebinding -n vacated tenant --clusterrole edit --user tenant
eventually kubectl --as tenant create secret generic -n vacated early --from-literal 'values=text: early'
kubectl delete rolebinding -n vacated tenant
chart vacated early 'valuesSecrets: [{name: early, keys: [values]}]' | kubectl apply -f -
eventually prints 'Failed: secret vacated/early *older than the chart*' ready vacated early
kubectl delete hc -n vacated early

step "the RoleBinding of a chart's own operator is no tenant's"
kubectl create namespace operator
kubectl create rolebinding -n operator operator --clusterrole edit --serviceaccount operator:default
kubectl annotate rolebinding -n operator operator meta.helm.sh/release-name=operator
kubectl create secret generic -n operator values --from-literal 'values=text: operator'
chart operator operator 'valuesSecrets: [{name: values, keys: [values]}]' | kubectl apply -f -
eventually prints 'Deployed*' ready operator operator
kubectl delete hc -n operator operator

step "an administrator can vouch for it"
label=$(ready shop theirs)
kubectl label secret -n shop theirs "${label##* }"
eventually prints theirs text theirs

restart_control_plane

step "a tenant cannot change it afterwards, or add a revision"
for object in secret/{ours,theirs,sh.helm.release.v1.ours.v1} configmap/sh.helm.release.v1.maps.v1; do
  rejected 'steers a HelmChart' tenant patch "$object" -p '{"data": {"a": "YQ=="}, "metadata": {"labels": null}}'
  rejected 'steers a HelmChart' tenant delete "$object"
done
rejected 'steers a HelmChart' tenant create -f - <<<"$(revision Secret ours 9)"
rejected 'steers a HelmChart' tenant create -f - <<<"$(revision ConfigMap maps 9)"
rejected 'name of a Helm revision' tenant create secret generic sh.helm.release.v1.ours.v2
revision Secret own-release 1 | tenant create -f -

step "an upgrade takes back a field that kubectl scale has changed"
tenant scale deployment maps --replicas 1
chart kube-system maps 'targetNamespace: shop, driver: configmap, set: {text: two}' | kubectl apply -f -
eventually prints 0 field .spec.replicas deployment -n shop maps
eventually prints 'Deployed*' ready kube-system maps

step "deleting the namespace uninstalls its releases"
rm "$manifests/ours.yaml"
kubectl delete hc -n kube-system planted
kubectl delete namespace shop --timeout ${TIMEOUT_SECONDS}s
prints '' kubectl get clusterrole hello-{ours,theirs,maps} --ignore-not-found
eventually prints 'Uninstalled*' ready kube-system maps

step "a chart that has outlived its namespace is installed again with it"
kubectl create namespace shop
eventually prints two text maps
kubectl delete hc -n kube-system maps --timeout ${TIMEOUT_SECONDS}s
kubectl get configmap -n shop goodbye-maps
bindings=$(kubectl get validatingadmissionpolicybindings -o name)
[[ $bindings != *helm-release* ]] || fail "bindings are left: $bindings"
