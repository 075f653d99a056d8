let quick terminationGracePeriodSeconds: 0
let a metadata: {name: a}
let sh image: "sh:1"
let in RUN ironclad exec a -- /sh -c
let files containers: [{name: c, $sh, args: [-c, "echo is $(hostname).; cat /etc/hosts /etc/resolv.conf; sleep 999"]}]
let web $quick, containers: [{name: c, $sh, ports: [{name: web, containerPort: 8080}], workingDir: /dev/shm,
  args: [-c, "hostname >index.html; httpd -p 8082; httpd -p 8081; httpd -fp 8080"]}]

## hostAliases are added to /etc/hosts, and dnsConfig is merged with cluster DNS settings
POST pods {$a, spec: {$quick, $files, hostAliases: [{ip: 10.1.2.3, hostnames: [db, db2]}],
  dnsConfig: {searches: [x.test], options: [{name: ndots, value: "2"}]}}}
soon GET pods/a/log -> 200 ["~is a.", "~# Kubernetes-managed hosts file.\n", "~10.1.2.3\tdb\tdb2", "~ndots:2", "!~ndots:5", "~ x.test",
  "~search $ns.svc.cluster.local svc.cluster.local cluster.local", "..."]

## dnsPolicy None uses only dnsConfig, and an empty option value is omitted
POST pods {$a, spec: {$quick, $files, dnsPolicy: None, dnsConfig: {nameservers: [192.0.2.1], options: [{name: rotate, value: ""}]}}}
soon GET pods/a/log -> 200 ["~nameserver 192.0.2.1", "~options rotate", "!~search", "!~ndots", "..."]
GET pods/a/log -> 200 "!~rotate:"

## resolv.conf is limited to three nameservers
POST pods {$a, spec: {$quick, $files, hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet,
  dnsConfig: {nameservers: [192.0.2.1, 192.0.2.2, 192.0.2.3]}}}
soon GET pods/a/log -> 200 ["~hosts file (host network).", "~search $ns.svc", "~nameserver 192.0.2.2", "..."]
GET pods/a/log -> 200 "!~nameserver 192.0.2.3"

## setHostnameAsFQDN keeps the short hostname in /etc/hosts
POST pods {$a, spec: {$quick, $files, subdomain: sub, setHostnameAsFQDN: true}}
soon GET pods/a/log -> 200 ["~is a.sub.$ns.svc.cluster.local.", "~nameserver", "..."]
GET pods/a/log -> 200 "~.cluster.local\ta\n"

## Cluster DNS serves forward and reverse records for Services and headless Service pods
let zone $ns.svc.cluster.local
POST services {metadata: {name: sub}, spec: {clusterIP: None, selector: {app: a}, ports: [{name: web, port: 80, targetPort: web}]}}
POST services {metadata: {name: my-db}, spec: {selector: {app: a}, ports: [{name: a-b, port: 80, targetPort: web}]}}
  -> 201 {spec: {clusterIP: "=>vip"}}
POST services {metadata: {name: far}, spec: {type: ExternalName, externalName: my-db.$zone}}
POST pods {metadata: {name: a, labels: {app: a}}, spec: {$web, hostname: h, subdomain: sub}}
soon GET pods/a -> 200 {status: {phase: Running, podIP: "=>ip"}}
$in 'cat /etc/hosts; env' -> 0 ["~$ip\th.sub.$zone\th\n", "~MY_DB_SERVICE_HOST=$vip", "~MY_DB_SERVICE_PORT_A_B=80", "!~SUB_", "!~FAR_",
  "~MY_DB_PORT=tcp://$vip:80", "~MY_DB_PORT_80_TCP_ADDR=$vip", "~KUBERNETES_SERVICE_PORT_HTTPS=443", "..."]
soon $in 'nslookup -type=a h.sub.$zone' -> 0 "~Address: $ip"
soon $in 'timeout 2 wget -qO- far' -> 0 h
$in 'nslookup -type=srv _web._tcp.sub.$zone; nslookup -type=srv _a-b._tcp.my-db.$zone; nslookup $ip; nslookup $vip'
  -> 0 ["~ 8080 h.sub.$zone", "~ 80 my-db.$zone", "~name = h.sub.$zone", "~name = my-db.$zone", "..."]
$in 'nslookup -type=a $(echo $ip | tr . -).$ns.pod.cluster.local' -> 0 "~Address: $ip"
$in 'nslookup -type=a none.$zone' -> 1 "~NXDOMAIN"
PATCH services/my-db {spec: {type: ExternalName, externalName: db.test}}
soon $in 'nslookup -type=cname my-db.$zone' -> 0 "~canonical name = db.test"

## ClientIP session affinity pins a client, and NetworkPolicy honors endPort and ipBlock exceptions
POST services {$a, spec: {selector: {app: a}, ports: [{port: 80, targetPort: web}]}} -> 201 {spec: {clusterIP: "=>vip"}}
POST pods {metadata: {name: a, labels: {app: a}}, spec: {$web, enableServiceLinks: false}}
POST pods {metadata: {name: b, labels: {app: a}}, spec: {$web}}
let answering $in 'for i in $(seq 16); do timeout 2 wget -qO- $vip || exit; done | sort -u | wc -l'
soon $answering -> 0 "2"
$in env -> 0 ["!~A_SERVICE_HOST", "~KUBERNETES_SERVICE_HOST", "..."]
PATCH services/a {spec: {sessionAffinity: ClientIP}}
soon $answering -> 0 "1"
PATCH services/a {spec: {sessionAffinity: None}}
soon $answering -> 0 "2"
GET pods/a -> 200 {status: {podIP: "=>from"}}
GET pods/b -> 200 {status: {podIP: "=>to"}}
let open $in 'for p in 8080 8081 8082; do (nc -w 1 $to $p </dev/null 2>/dev/null && echo $p) & done | sort | xargs echo open'
POST networkpolicies {$a, spec: {podSelector: {}, ingress: [{ports: [{port: 8081, endPort: 8082}]}]}}
soon $open -> 0 open 8081 8082
PATCH networkpolicies/a {spec: {ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [$from/32]}}]}, {ports: [{port: web}]}]}}
soon $open -> 0 open 8080
PATCH networkpolicies/a {spec: {policyTypes: [Egress], egress: [{to: [{podSelector: {}}], ports: [{port: web}, {port: 8082}]}]}}
soon $open -> 0 open 8080 8082
