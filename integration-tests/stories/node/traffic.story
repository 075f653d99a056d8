# Pods a and b serve every path on ports 8081 and 8082, returning their name and the port's last digit.
let web name: c, image: "sh:1", workingDir: /dev/shm,
  args: [-c, "for n in 1 2; do echo $(hostname)$n >$n; echo E404:$n >c$n; httpd -c $PWD/c$n -p 808$n; done; sleep 999"]
let quick terminationGracePeriodSeconds: 0
soon GET serviceaccounts/default
POST pods {metadata: {name: a, labels: {app: a}}, spec: {$quick, containers: [{$web, ports: [{name: web, containerPort: 8081}]}]}}
POST pods {metadata: {name: b, labels: {app: a}}, spec: {$quick, containers: [{$web, ports: [{name: web, containerPort: 8082}]}]}}
soon GET pods/a -> 200 {status: {phase: Running, podIP: "=>pod", hostIP: "=>node"}}
let get curl -sm 2 --noproxy '*'
soon RUN $get $pod:8082 -> 0 a2
let in RUN $program exec --data-dir $dir a -- /sh -c
let a metadata: {name: a}
let ports ports: [{name: one, port: 81}, {name: two, port: 82}]
let slice POST endpointslices {metadata: {name: a, labels: {kubernetes.io/service-name: a}}, addressType: IPv4,
  ports: [{name: one, port: 8081}, {name: two, port: 8082}], endpoints: [{addresses: [$pod], hostname: h}]}
let one {service: {name: a, port: {number: 81}}}
let two {service: {name: a, port: {name: two}}}
let all http: {paths: [{path: /, pathType: Prefix, backend: $one}]}
let edge $get --connect-to ::$node:
let ask RUN ask() { for url; do $edge $url; done | xargs; }; ask
let certify RUN cd $dir; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt -subj

## Ingress routes by the most specific host and path, and falls back to the default backend
POST services {$a, spec: {$ports}}
$slice
POST ingresses {$a, spec: {rules: [{host: "*.shop", $all}, {host: my.shop, http: {paths: [{path: /, pathType: Prefix, backend: $two},
  {path: /x/, pathType: Prefix, backend: $one}, {path: /x/y, pathType: Exact, backend: $two}]}}]}}
soon $ask my.shop/x my.shop/x/y/ other.shop -> 0 a1 a1 a1
$ask MY.shop:80 my.shop/xy my.shop/X my.shop/x/y?z -> 0 a2 a2 a2 a2
$ask shop a.b.shop -> 0 ["~no Ingress", "!~a1", "..."]
soon GET ingresses/a -> 200 {status: {loadBalancer: {ingress: [{ip: $node}]}}}
PATCH ingresses/a {spec: {defaultBackend: $two}}
soon $ask shop a.b.shop other.shop -> 0 a2 a2 a1
RUN $get -H 'Host: other.shop.' $node -> 0 a1

## A trailing slash does not give a newer Ingress's prefix precedence
POST services {$a, spec: {$ports}}
$slice
POST ingresses {$a, spec: {rules: [{host: slash, http: {paths: [{path: /x, pathType: Prefix, backend: $one}]}}]}}
POST ingresses {metadata: {name: b},
  spec: {rules: [{host: slash, http: {paths: [{path: /x/, pathType: Prefix, backend: $two}]}}, {host: slash, $all}]}}
soon $ask slash -> 0 a1
$ask slash/x slash/x/y -> 0 a1 a1

## An Ingress backend port number selects the TCP port
POST services {$a, spec: {ports: [{name: quic, port: 81, protocol: UDP}, {name: one, port: 81}]}}
$slice
POST ingresses {$a, spec: {rules: [{host: tcp, $all}]}}
soon $ask tcp -> 0 a1

## An Ingress backend can be an ExternalName Service unless it resolves to loopback
POST services {$a, spec: {$ports}}
$slice
POST services {metadata: {name: b}, spec: {type: ExternalName, externalName: a.$ns.svc.cluster.local}}
POST ingresses {$a, spec: {rules: [{host: external,
  http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: b, port: {number: 81}}}}]}}]}}
soon $ask external -> 0 a1
PATCH services/b {spec: {externalName: localhost}}
soon $ask external -> 0 "~no usable address"

## An Ingress is served only while its IngressClass names this controller, also with the legacy annotation
POST services {$a, spec: {$ports}}
$slice
POST ingresses {$a, spec: {ingressClassName: a, rules: [{host: class, $all}]}}
still GET ingresses/a -> 200 {status: {loadBalancer: {ingress: []}}}
POST ingressclasses {$a, spec: {controller: ironclad.io/ingress}}
soon $ask class -> 0 a1
PATCH ingresses/a {metadata: {annotations: {kubernetes.io/ingress.class: a}}}
still $ask class -> 0 a1
DELETE ingressclasses/a
soon $ask class -> 0 "!~a1"
soon GET ingresses/a -> 200 {status: {loadBalancer: {ingress: []}}}

## Ingress TLS reloads updated Secrets, and a certificate without hosts is the default
POST services {$a, spec: {$ports}}
$slice
let read RUN cd $dir; echo "{tls.crt: $(base64 -w0 tls.crt), tls.key: $(base64 -w0 tls.key)}" -> 0 "=>data"
$certify /CN=first
$read
POST secrets {$a, type: kubernetes.io/tls, data: $data}
POST secrets {metadata: {name: b}, type: Opaque, data: $data}
POST ingresses {$a, spec: {tls: [{hosts: ["*.safe"], secretName: a}, {secretName: b}], rules: [{host: my.safe, $all}]}}
soon RUN $edge -k https://my.safe -> 0 a1
RUN $edge -i my.safe/x?y -> 0 "~location: https://my.safe/x?y"
$certify /CN=second
$read
PATCH secrets/a {data: $data}
soon RUN $edge -kv https://my.safe -> 0 "~CN=second"
soon RUN $edge -kv https://other -> 0 "~CN=first"
RUN $get -k -H 'Host: my.safe' https://$node -> 0 a1

## A named targetPort resolves per pod, and hairpin traffic works
let ns default
POST services {$a, spec: {selector: {app: a}, ports: [{port: 80, targetPort: web}]}} -> 201 {spec: {clusterIP: "=>vip"}}
soon $in 'for i in $(seq 8); do printf "GET / HTTP/1.0\r\n\r\n" | nc -w 1 $vip 80 | tail -1; done | sort -u | xargs' -> 0 a1 b2

## A Service rejects connections without endpoints, and its node port and external IPs follow its type and proxy label
POST services {$a, spec: {type: NodePort, externalIPs: [$node], ports: [{name: one, port: 81}]}}
  -> 201 {spec: {clusterIP: "=>vip", ports: [{nodePort: "=>port"}]}}
soon $in 'nc -w 1 $vip 81' -> 1 "~refused"
$slice
soon RUN $get $vip:81 $node:81 $node:$port | xargs -> 0 a1 a1 a1
RUN $get 127.0.0.1:$port -> 7
PATCH services/a {spec: {externalTrafficPolicy: Local}}
still RUN $get 127.0.0.1:$port -> 7
PATCH services/a {spec: {externalTrafficPolicy: Cluster}}
PATCH services/a {spec: {type: ClusterIP}}
soon RUN $get $node:$port -> 7
PATCH services/a {metadata: {labels: {service.kubernetes.io/service-proxy-name: other}}}
soon RUN $get $node:81 -> 7
PATCH services/a {metadata: {labels: null}}
soon RUN $get $node:81 -> 0 a1

## The proxy falls back to terminating endpoints unless serving is false
POST services {$a, spec: {$ports}} -> 201 {spec: {clusterIP: "=>vip"}}
$slice
soon RUN $get $vip:81 -> 0 a1
PATCH endpointslices/a {endpoints: [{addresses: [$pod], conditions: {ready: false, terminating: true}}]}
still RUN $get $vip:81 -> 0 a1
PATCH endpointslices/a {endpoints: [{addresses: [$pod], conditions: {ready: false, terminating: true, serving: false}}]}
soon RUN $get $vip:81 -> 7

## DNS for a headless Service is case-insensitive and returns A and SRV records of ready endpoints
let name a.$ns.svc.cluster.local
POST services {$a, spec: {clusterIP: None, $ports}}
$slice
soon $in 'nslookup -type=a A.$ns.SVC.Cluster.local' -> 0 "~Address: $pod"
$in 'nslookup -type=aaaa $name; nslookup -type=txt dns-version.cluster.local' -> 0 ["!~NXDOMAIN", "~1.1.0", "..."]
$in 'nslookup -type=srv $name' -> 0 ["~ 8081 h.$name", "~ 8082 h.$name", "..."]
PATCH endpointslices/a {endpoints: [{addresses: [$pod], conditions: {ready: false}}]}
soon $in 'nslookup -type=a $name' -> 1 "~NXDOMAIN"

## DNS for a ClusterIP Service returns SRV records and resolves endpoint hostnames
let name a.$ns.svc.cluster.local
POST services {$a, spec: {$ports}}
$slice
soon $in 'nslookup -type=a h.$name' -> 0 "~Address: $pod"
$in 'nslookup -type=srv $name; nslookup -type=a $name' -> 0 ["~ 81 $name", "!~h.$name", "!~Address: $pod", "..."]
