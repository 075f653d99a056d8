#!/bin/bash
# Runs two hosts as a cloud's users do: with an external cloud controller, Flannel, and a private registry whose
# logins come from a credential provider. The control-plane host n1 has a private address, and n2 only a public one.
# shellcheck disable=SC2016 # The hosts expand what is in single quotes.
source "$(dirname "$0")/storage.sh"

GO_DIR=$CACHE_DIR/ironclad-ecosystem-go
FLANNEL_MANIFEST=$GO_DIR/modules/github.com/flannel-io/flannel/Documentation/kube-flannel.yml
UNINITIALIZED=node.cloudprovider.kubernetes.io/uninitialized

node_field() { kubectl get node "$1" -o "jsonpath={$2}"; }

configure() {
    echo '10.83.0.1 registry.example' >>/etc/hosts
    mkdir -p /etc/ironclad
    cat >/etc/ironclad/ironclad.toml <<'TOML'
[node-agent]
cloud_provider = "external"
cni = "external"
image_credential_provider_config = "/etc/ironclad/providers.yaml"
max_container_restart_period_s = 1
registries."registry.example:5000".plain_http = true
TOML
    cat >/etc/ironclad/providers.yaml <<'YAML'
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
  - name: login
    apiVersion: credentialprovider.kubelet.k8s.io/v1
    matchImages: ["*.example:5000"]
    defaultCacheDuration: 1h
    tokenAttributes:
      serviceAccountTokenAudience: registry
      cacheType: ServiceAccount
      requireServiceAccount: true
      requiredServiceAccountAnnotationKeys: [example.com/role]
YAML
    install /dev/stdin /usr/local/bin/login <<'SCRIPT'
#!/bin/sh
cat >/login-request
echo '{"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse", "cacheKeyType": "Registry",
  "auth": {"registry.example:5000": {"username": "ann", "password": "secret"}}}'
SCRIPT
}

# Serves the demo image as web:1, with a password.
start_registry() {
    perl -e 'print "ann:", crypt("secret", q($2b$04$) . "." x 22), "\n"' >/htpasswd
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: /registry}}, http: {addr: ':5000'},
      auth: {htpasswd: {realm: test, path: /htpasswd}}}" >/registry.yaml
    systemd-run --quiet docker-registry serve /registry.yaml
    eventually ctr --address /var/lib/ironclad/node/containerd/containerd.sock --namespace k8s.io \
        images push --plain-http --user ann:secret registry.example:5000/web:1 docker.io/ironclad/demo:0.1.0
}

# One image stands in for both of the manifest's.
load_flannel() {
    local images host
    mapfile -t images < <(sed -n 's/^ *image: //p' "$FLANNEL_MANIFEST" | sort -u)
    mkdir -p "$ROOTFS/opt/bin"
    add_shell
    add_binaries /usr/sbin/{nft,iptables,ip6tables}
    add_directories /usr/lib/*/xtables
    add_libraries "$GO_DIR"/bin/{flannel,cni-plugin}
    cp "$GO_DIR/bin/flannel" "$ROOTFS/opt/bin/flanneld"
    cp "$GO_DIR/bin/install_conf" "$ROOTFS/opt/bin/install-conf"
    cp "$GO_DIR/bin/cni-plugin" "$ROOTFS/flannel"
    IMAGE_USER=0:0 write_image flannel sh "${images[@]}" >"$SCRATCH/flannel.tar"
    for host in n1 n2; do on $host ironclad image load - <"$SCRATCH/flannel.tar"; done
}

hosts=(n1 n2)
on n1 configure
on n2 configure
run on n1 /release/ironclad install
use_cluster n1
read -ra join_flags <<<"$(on n1 ironclad token create | sed -n 's/.*join //p')"
run on n2 /release/ironclad install --one-process "${join_flags[@]}"

echo "# the cloud controller initializes the nodes, and owns their addresses"
prints $UNINITIALIZED node_field n2 .spec.taints
mkdir "$SCRATCH/cloud"
echo '[{"type": "InternalIP", "address": "10.83.0.1"}, {"type": "ExternalIP", "address": "203.0.113.1"}]' >"$SCRATCH/cloud/n1"
echo '[{"type": "ExternalIP", "address": "10.83.0.2"}]' >"$SCRATCH/cloud/n2"
"$GO_DIR/bin/cloud-controller" "$SCRATCH/cloud" &>"$SCRATCH/cloud.log" &
for node in n1 n2; do
    eventually omits $UNINITIALIZED node_field $node .spec.taints
    prints "^directory://$node$" node_field $node .spec.providerID
done
eventually omits InternalIP node_field n2 .status.addresses
kill $!

echo "# Flannel connects the pods"
run load_flannel
sed 's/"EnableNFTables": false/"EnableNFTables": true/' "$FLANNEL_MANIFEST" | kubectl apply -f -
kubectl -n kube-flannel rollout status --timeout 90s daemonset/kube-flannel-ds ||
    { kubectl -n kube-flannel logs --tail 20 --selector app=flannel && false; }
kubectl wait --timeout 60s --for condition=Ready node/n1 node/n2
on n1 create_pod one 'nodeName: n1' 'imagePullPolicy: IfNotPresent'
on n1 create_pod two 'nodeName: n2' 'imagePullPolicy: IfNotPresent'
on n1 expose one 30001
on n1 expose two 30002
kubectl wait --timeout 120s --for condition=Ready pod/one pod/two
eventually prints 'pod: two' kubectl exec one -- /demo fetch http://two/
eventually prints 'pod: one' kubectl exec two -- /demo fetch http://one/
eventually prints 'pod: two' fetch 10.83.0.1:30002
prints vxlan on n2 ip -details link show flannel.1

# Both agents have written their status since the cloud controller has stopped.
prints 203.0.113.1 node_field n1 .status.addresses
omits InternalIP node_field n2 .status.addresses

echo "# the credential provider logs in only the ServiceAccount with the annotation"
on n1 start_registry
kubectl apply -f - <<'YAML'
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: registry-audience},
  rules: [{apiGroups: [""], resources: [registry], verbs: [request-serviceaccounts-token-audience]}]}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: puller, annotations: {example.com/role: reader}}}
YAML
kubectl create clusterrolebinding registry-audience --clusterrole registry-audience --group system:nodes
private() { IMAGE=registry.example:5000/web:1 create_pod "$@" 'imagePullPolicy: Always'; }
on n1 private allowed 'nodeName: n2, serviceAccountName: puller'
kubectl wait --timeout 120s --for condition=Ready pod/allowed
prints '"example.com/role":"reader".*"serviceAccountToken":"ey|"serviceAccountToken":"ey.*"example.com/role":"reader"' on n2 cat /login-request
on n1 private denied 'nodeName: n2'
eventually prints 'ErrImagePull|ImagePullBackOff' kubectl get pod denied
kubectl delete pod denied

echo "# the PodResources API lists the pods that have not ended"
on n2 install /dev/stdin /usr/local/bin/pod-resources <"$GO_DIR/bin/pod-resources"
on n1 create_pod ended 'nodeName: n2, restartPolicy: Never' 'imagePullPolicy: IfNotPresent, command: [/demo, exit, "0"]'
eventually prints Completed kubectl get pod ended
prints 'name: *"two"' on n2 pod-resources default two
prints 'name: *"allowed"' on n2 pod-resources
eventually omits ended on n2 pod-resources

echo "# a crashing container restarts every second, and the node reports its pressure"
on n1 create_pod crashing 'nodeName: n2' 'imagePullPolicy: IfNotPresent, command: [/demo, exit, "1"]'
WAIT_SECONDS=60 eventually prints '^([6-9]|[0-9]{2})$' kubectl get pod crashing -o 'jsonpath={.status.containerStatuses[0].restartCount}'
kubectl delete pod crashing
[ ! -e /proc/pressure ] || prints '"psi"' kubectl get --raw /api/v1/nodes/n2/proxy/stats/summary

run on n1 check_no_problem_is_open
