#!/usr/bin/env bash
# k3s' HelmChart and HelmChartConfig install ordinary Helm releases from the manifests directory.
source "$(dirname "$0")/../lib.sh"

manifests=$CLUSTER_DIR/manifests
registry=$(kubectl config view -o 'jsonpath={.clusters[0].cluster.server}') && registry=${registry#https://}
revision() { helm list -n "$1" --output yaml | sed -n 's/.*revision: "\(.*\)"/\1/p'; }

mkdir -p "$SCRATCH"/{chart/templates,repository} "$manifests"
echo '{apiVersion: v2, name: hello, version: 1.0.0}' >"$SCRATCH/chart/Chart.yaml"
cat >"$SCRATCH/chart/templates/config.yaml" <<'YAML'
apiVersion: v1
kind: ConfigMap
metadata: {name: hello}
data:
  text: {{ required "set greeting" .Values.greeting }} {{ .Values.name }}
YAML
helm package "$SCRATCH/chart" --destination "$SCRATCH/repository"
helm repo index "$SCRATCH/repository"
setpriv --pdeathsig KILL busybox httpd -f -p 127.0.0.1:8000 -h "$SCRATCH/repository" &

# write_chart NAME FIELDS
write_chart() {
  echo "{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: $1, namespace: kube-system},
    spec: {targetNamespace: $1, createNamespace: true, $2}}" >"$manifests/$1.yaml"
}

step "install from a repository, from the object, and from the cluster's registry"
helm push "$SCRATCH/repository/hello-1.0.0.tgz" "oci://$registry/default/charts" \
  --ca-file "$CLUSTER_DIR/pki/ca.crt" --cert-file "$CLUSTER_DIR/pki/admin.crt" --key-file "$CLUSTER_DIR/pki/admin.key"
write_chart web "repo: 'http://127.0.0.1:8000', chart: hello, valuesContent: 'greeting: hello', set: {name: 'a,b'}"
write_chart inline "chartContent: $(base64 -w0 "$SCRATCH/repository/hello-1.0.0.tgz"), set: {greeting: hi}"
write_chart pushed "chart: 'oci://ironclad.internal/default/charts/hello', version: 1.0.0"
eventually prints 'hello a,b' field .data.text configmap -n web hello
eventually prints hi field .data.text configmap -n inline hello

step "install from a repository that a Service serves"
address=$(field '.items[0].status.addresses[0].address' nodes)
setpriv --pdeathsig KILL busybox httpd -f -p "$address:8001" -h "$SCRATCH/repository" &
kubectl apply -f - <<YAML
---
{apiVersion: v1, kind: Service, metadata: {name: charts}, spec: {ports: [{port: 80}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: charts, labels: {kubernetes.io/service-name: charts}},
 addressType: IPv4, ports: [{port: 8001}], endpoints: [{addresses: [$address]}]}
YAML
write_chart served "repo: 'http://charts.default.svc.cluster.local', chart: hello, set: {greeting: hi}"
eventually prints hi field .data.text configmap -n served hello

step "a failure is reported, and HelmChartConfig overrides the values"
eventually prints '*set greeting*' field '.status.conditions[0].message' helmchart -n kube-system pushed
eventually rejected 'HelmChart kube-system/pushed' ironclad status --data-dir "$CLUSTER_DIR"
for name in pushed web; do
  kubectl apply -f - <<<"{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: $name, namespace: kube-system},
    spec: {valuesContent: 'greeting: welcome'}}"
  eventually prints 'welcome*' field .data.text configmap -n $name hello
done
eventually prints 2 revision web

step "only administrators may write charts"
kubectl create role everything --verb '*' --resource helmcharts.helm.cattle.io
kubectl create rolebinding everything --role everything --user tenant
rejected administrator kubectl create --as tenant -f - <<<'{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: a}, spec: {chart: a}}'

step "a restart upgrades nothing, and deleting a chart uninstalls it"
restart_control_plane
rm "$manifests/inline.yaml"
kubectl delete helmchart -n kube-system inline --ignore-not-found --timeout ${TIMEOUT_SECONDS}s
prints '' revision inline
prints 2 revision web
