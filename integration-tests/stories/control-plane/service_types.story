let a metadata: {name: a}
let b metadata: {name: b}
let port ports: [{port: 1}]
# Explicit node ports come from the static band, which dynamic allocation uses last.

## Changing the Service type releases the node port and cluster IP that it no longer needs
POST services {$a, spec: {type: NodePort, ports: [{port: 1, nodePort: 30001}]}} -> 201 {spec: {clusterIP: "=>ip"}}
let rival POST services {$b, spec: {type: NodePort, ports: [{port: 1, nodePort: 30001}]}}
$rival -> 422 {message: "~already allocated"}
PATCH services/a {spec: {type: ClusterIP}} -> 200 {spec: {clusterIP: $ip, ports: [{nodePort: null}], externalTrafficPolicy: null}}
$rival
GET ipaddresses/$ip -> 200 {spec: {parentRef: {namespace: $ns, name: a}}}
PATCH services/a {spec: {type: ExternalName, externalName: a.io}} -> 200 {spec: {clusterIP: null, ipFamilies: [], ipFamilyPolicy: null}}
GET ipaddresses -> 200 '!~"name":"a","namespace":"$ns"'
PATCH services/a {spec: {type: NodePort, externalName: null}} -> 200 {spec: {clusterIP: "=>ip", ports: [{nodePort: "=>node"}]}}

## An update that omits the allocated IP and ports keeps them
let local {$a, spec: {type: LoadBalancer, externalTrafficPolicy: Local, $port}}
POST services $local -> 201 {spec: {clusterIP: "=>ip", healthCheckNodePort: "=>health", ports: [{nodePort: "=>node"}]}}
PUT services/a $local -> 200 {spec: {clusterIP: $ip, healthCheckNodePort: $health, ports: [{nodePort: $node}]}}
PATCH services/a {spec: {clusterIP: None}} -> 422
PATCH services/a {spec: {healthCheckNodePort: 30009}} -> 422
POST services {$b, spec: {clusterIP: $ip, $port}} -> 422

## Changing the type from LoadBalancer clears load balancer fields
POST services {$a, spec: {type: LoadBalancer, loadBalancerClass: a.io/b, externalTrafficPolicy: Local, healthCheckNodePort: 30002, $port}}
PATCH services/a/status {status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}} -> 200 {status: {loadBalancer: {ingress: [{ipMode: VIP}]}}}
let rival POST services {$b, spec: {type: NodePort, ports: [{port: 1, nodePort: 30002}]}}
$rival -> 422
PATCH services/a {spec: {type: NodePort}} -> 200
  {status: {loadBalancer: {ingress: []}}, spec: {healthCheckNodePort: null, loadBalancerClass: null, allocateLoadBalancerNodePorts: null}}
$rival

## Dry runs and failed creates allocate no node port, and a port is held until finalizers are removed
let spec spec: {type: NodePort, ports: [{port: 1, nodePort: 30003}]}
POST services?dryRun=All {$a, $spec}
POST services {$a, spec: {type: NodePort, ports: [{name: a, port: 1, nodePort: 30003}, {name: b, port: 2, nodePort: 1}]}} -> 422
POST services {metadata: {name: a, finalizers: [a.io/b]}, $spec}
DELETE services/a
POST services {$b, $spec} -> 422
PATCH services/a {metadata: {finalizers: null}}
POST services {$b, $spec}
DELETE services
POST services {$a, $spec}

## TCP and UDP ports with the same number share a node port
POST services {$a, spec: {type: NodePort, ports: [{name: a, port: 1}, {name: b, port: 1, protocol: UDP}]}}
  -> 201 {spec: {ports: [{nodePort: "=>node"}, {}]}}
GET services/a -> 200 {spec: {ports: [{}, {nodePort: $node}]}}

## A headless Service cannot become a NodePort Service
POST services {$a, spec: {clusterIP: None, $port}} -> 201 {spec: {clusterIPs: [None], ipFamilyPolicy: RequireDualStack}}
PATCH services/a {spec: {type: NodePort}} -> 422

## Type and ports can change in one patch, and ExternalName clears internalTrafficPolicy
POST services {$a, spec: {type: NodePort, ports: [{name: a, port: 1}, {name: b, port: 2}]}}
STRATEGIC services/a {spec: {type: ClusterIP, ports: [{name: c, port: 3}]}} -> 200 "!~nodePort"
PATCH services/a {spec: {type: ExternalName, externalName: a.io}} -> 200 {spec: {internalTrafficPolicy: null}}

## An update keeps a node port shared by two protocols
let pair {$a, spec: {type: NodePort, ports: [{name: t, port: 53}, {name: u, port: 53, protocol: UDP}]}}
POST services $pair -> 201 {spec: {ports: [{nodePort: "=>at"}, {}]}}
PUT services/a $pair -> 200 {spec: {ports: [{nodePort: $at}, {nodePort: $at}]}}

## Disabling allocateLoadBalancerNodePorts releases node ports omitted from the update
POST services {$a, spec: {type: LoadBalancer, $port}}
PATCH services/a {spec: {allocateLoadBalancerNodePorts: false, $port}} -> 200 {spec: {ports: [{nodePort: null}]}}

## Two IP families require an ipFamilyPolicy, except for a headless Service without a selector
POST services {$a, spec: {ipFamilies: [IPv4, IPv6], $port}} -> 422 {details: {causes: [{message: "~when multiple IP families"}]}}
POST services {$a, spec: {clusterIP: None, ipFamilies: [IPv4]}} -> 201 {spec: {ipFamilyPolicy: RequireDualStack, ipFamilies: [IPv4, IPv6]}}
