let page GET nodes/n1/proxy
let share resources: {requests: {cpu: 500m}}
let home /api/v1/namespaces/default
soon GET serviceaccounts/default
POST pods {metadata: {name: a, labels: {app: a}}, spec: {terminationGracePeriodSeconds: 0, volumes: [{name: v, emptyDir: {}}],
  containers: [{name: c, image: "sh:1", args: [-c, "echo hi | tee /v/index.html; httpd -fp 8080 -h /v"], ports: [{containerPort: 8080}],
  $share, volumeMounts: [{name: v, mountPath: /v}], readinessProbe: {periodSeconds: 1, tcpSocket: {port: 8080}}}]}}
POST services {metadata: {name: a}, spec: {selector: {app: a}, ports: [{name: web, port: 80, targetPort: 8080}]}}
RUN kubectl wait --for condition=Ready pod/a

## kubectl top shows node and pod usage
soon RUN kubectl top node -> 0 ["~n1 ", "~Mi ", "..."]
soon RUN kubectl top pod -A --containers -l app=a -> 0 ["~default ", "~ c ", "~Mi", "..."]

## The node proxy serves kubelet endpoints to authorized users
$page/healthz -> 200 ok
$page/pods/ -> 200 {kind: PodList, items: [{metadata: {name: a}}, "..."]}
$page/configz -> 200 {kubeletconfig: {clusterDomain: cluster.local}}
$page/metrics/probes -> 200 '~probe_type="Readiness",result="successful"'
soon $page/metrics/resource -> 200 ["~node_cpu_usage_seconds_total", '~pod_memory_working_set_bytes{namespace="default",pod="a"}', "..."]
soon $page/metrics/cadvisor -> 200 ["~container_cpu_usage_seconds_total{", "~container_network_receive_bytes_total{", "..."]
soon $page/stats/summary?only_cpu_and_memory=true -> 200 {pods: [{containers: [{name: c, cpu: {}, memory: {}}]}, "..."]}
GET nodes/n1 -> 200 {status: {daemonEndpoints: {kubeletEndpoint: {Port: "=>port"}}}}
GET nodes/n1:$port/proxy/metrics -> 200 "~# TYPE"
$page/none -> 404
as eve $page/pods -> 403

## stats/summary reports filesystem, volume and network usage
soon $page/stats/summary -> 200 {node: {fs: {}, runtime: {imageFs: {}}},
  pods: [{cpu: {}, memory: {}, network: {}, volume: [{name: v}, "..."]}, "..."]}

## The pod and Service proxies, kubectl proxy and port-forward reach a pod
GET $home/pods/a/proxy/ -> 200 hi
GET $home/pods/http:a:8080/proxy/none -> 404
soon GET $home/services/a:web/proxy/ -> 200 hi
GET $home/services/a:80/proxy/ -> 200 hi
GET $home/services/a:81/proxy/ -> 503
let behind timeout 40 kubectl --kubeconfig $dir/admin.kubeconfig --cache-dir $dir/cache
let address $(until grep -som1 '127.0.0.1:[0-9]*' $said || ! kill -0 $!; do sleep 0.1; done)
RUN said=$dir/proxy.out; $behind proxy -p 0 >$said & busybox wget -Y off -qO- $address$home/pods/a/log; kill $! -> 0 hi
RUN said=$dir/forward.out; $behind port-forward svc/a :web >$said & busybox wget -Y off -qO- $address; kill $! -> 0 hi

## exec and attach forward stdin and exit codes
let cat -- /sh -c 'tr a-z A-Z; exit 3'
RUN echo in | kubectl exec -n default -i a $cat -> 3 "~IN"
RUN export KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false; echo in | kubectl exec -n default -i a $cat -> 3 "~IN"
RUN echo in | kubectl run b -i --rm --restart Never --image sh:1 --command -- /sh -c 'read l; exit ${#l}' -> 2

## exec streams large input and larger output without deadlock
let much head -c 30000000 /dev/zero | kubectl exec -n default -i a -- /sh -c base64 | wc -c
RUN $much -> 0 "40526316"
RUN export KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false; $much -> 0 "40526316"

## exec sets the terminal size, and a command that exits before the resize succeeds
let terminal kubectl --kubeconfig $dir/admin.kubeconfig --cache-dir $dir/cache exec -it a -- /sh -c
RUN script -qec "stty rows 11 cols 22; $terminal 'until stty size | grep 11; do sleep 0.1; done'" /dev/null -> 0 "~11 22"
RUN for n in $(seq 20); do script -qec "stty rows 11 cols 22; $terminal 'echo x'" /dev/null | grep -q x || exit 1; done

## kubectl drain respects PDBs
let drain kubectl drain far --force --timeout 3s
POST nodes {metadata: {name: far}, spec: {unschedulable: true}}
POST pods {metadata: {name: d, labels: {a: d}}, spec: {nodeName: far, terminationGracePeriodSeconds: 0, containers: [{name: c, image: i}]}}
PATCH pods/d/status {status: {phase: Running, conditions: [{type: Ready, status: "True"}]}}
POST poddisruptionbudgets {metadata: {name: d}, spec: {minAvailable: 1, selector: {matchLabels: {a: d}}}}
RUN $drain -> 1 "~disruption budget"
DELETE poddisruptionbudgets/d
RUN $drain -> 0 "~pod/d evicted"
DELETE nodes/far

## A pod supports 100 concurrent exec sessions
# Use a separate pod, because containerd starts a pod's exec processes serially.
let session $program exec --data-dir $dir -n $ns e -- /sh -c "sleep 999; echo $n"
POST pods {metadata: {name: e}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: c, image: "sh:1", args: [-c, tail -f /dev/null], $share}]}}
RUN kubectl wait --for condition=Ready pod/e
RUN for n in $(seq 100); do $session >>$dir/sessions.out & done >/dev/null 2>&1
soon RUN kubectl exec e -- /sh -c 'pidof sleep | wc -w' -> 0 "100"
RUN kubectl exec e -- /sh -c 'killall sleep'
soon RUN sort -u $dir/sessions.out | wc -l -> 0 "100"
