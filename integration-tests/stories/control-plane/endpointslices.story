let up status: {allocatable: {cpu: 4, pods: 99}, conditions: [{type: Ready, status: "True"}]}
let pod POST pods {metadata: {name: a, labels: {app: x}}, spec: {containers: [{name: c, image: i, ports: [{name: w, containerPort: 81}]}]
let ready PATCH pods/a/status {status: {phase: Running, podIP: 10.1.0.1, conditions: [{type: Ready, status: "True"}]}}
let service POST services {metadata: {name: x}, spec: {selector: {app: x}, ports: [{port: 80, targetPort: w}]
let slices GET endpointslices -> 200
POST nodes {metadata: {name: n1, labels: {topology.kubernetes.io/zone: z}}, $up}

## A terminating pod's endpoint is serving but not ready
$service}}
$pod, nodeName: n1}}
$ready
soon $slices {items: [{ports: [{port: 81}], endpoints: [{addresses: [10.1.0.1], zone: z, conditions: {ready: true}}]}]}
DELETE pods/a
soon $slices {items: [{endpoints: [{conditions: {ready: false, serving: true, terminating: true}}]}]}
soon GET endpoints/x -> 200 {subsets: []}
PATCH pods/a/status {status: {phase: Failed}}
soon $slices {items: [{endpoints: []}]}

## publishNotReadyAddresses marks unready pods as ready endpoints
$service, clusterIP: None}}
$pod, nodeName: n1, hostname: h, subdomain: x}}
PATCH pods/a/status {status: {podIP: 10.1.0.1}}
soon GET endpoints/x -> 200 {subsets: [{notReadyAddresses: [{ip: 10.1.0.1}]}]}
PATCH services/x {spec: {publishNotReadyAddresses: true}}
soon $slices {items: [{endpoints: [{hostname: h, conditions: {ready: true, serving: false}}]}]}
soon GET endpoints/x -> 200 {subsets: [{addresses: [{hostname: h}]}]}

## EndpointSlice hints follow trafficDistribution
$service, trafficDistribution: PreferSameNode}}
$pod, nodeName: n1}}
$ready
soon $slices {items: [{endpoints: [{hints: {forZones: [{name: z}], forNodes: [{name: n1}]}}]}]}
PATCH services/x {spec: {trafficDistribution: null}}
soon $slices {items: [{endpoints: [{hints: null}]}]}

## Endpoints of a Service without a selector are mirrored to one EndpointSlice per IP family
POST services {metadata: {name: x}, spec: {ports: [{port: 80}]}}
POST endpoints {metadata: {name: x}, subsets: [{addresses: [{ip: 10.1.0.1}], notReadyAddresses: [{ip: "fd00::1"}], ports: [{port: 1}]}]}
soon $slices {items: [{addressType: IPv4}, {addressType: IPv6, endpoints: [{conditions: {ready: false}}]}, "..."]}
PATCH services/x {spec: {selector: {app: x}}}
soon $slices {items: [{metadata: {ownerReferences: [{kind: Service}]}}]}

## A deleted EndpointSlice is recreated
$service}}
soon $slices {items: [{metadata: {name: "=>name"}}]}
DELETE endpointslices/$name
soon $slices {items: [{}]}

## A pod on a deleted node is removed from EndpointSlices
POST nodes {metadata: {name: $ns}, $up}
$service}}
$pod, nodeName: $ns}}
$ready
soon $slices {items: [{endpoints: [{}]}]}
DELETE nodes/$ns
PATCH services/x {metadata: {labels: {look: again}}}
soon $slices {items: [{endpoints: []}]}
