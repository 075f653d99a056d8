let quick terminationGracePeriodSeconds: 0
let a metadata: {name: a}
let sh image: "sh:1"
let idle $sh, args: [-c, sleep 999]
let in RUN ironclad exec a -c c -- /sh -c
let ready {status: {conditions: [{type: Ready, status: "True"}, "..."]}}
let status $sh, args: [-c, "id; cat /proc/self/status; touch /f && echo wrote; ip link set lo mtu 999 && echo set; sleep 999"]

## A container's securityContext overrides the pod's
POST pods {$a, spec: {$quick,
  securityContext: {runAsUser: 7, runAsGroup: 8, fsGroup: 9, supplementalGroups: [10], seccompProfile: {type: RuntimeDefault}},
  containers: [{name: c, $status, securityContext: {allowPrivilegeEscalation: false}},
  {name: d, $status, securityContext: {runAsUser: 0, runAsGroup: 5}},
  {name: e, $status, securityContext: {runAsUser: 0, readOnlyRootFilesystem: true, capabilities: {drop: [ALL], add: [NET_ADMIN]}}}]}}
soon GET pods/a/log?container=c -> 200 ["~uid=7 gid=8", "~9,10", "~NoNewPrivs:\t1", "~Seccomp:\t2", "~CapEff:\t0000000000000000", "..."]
soon GET pods/a/log?container=d -> 200 ["~(root) gid=5", "~NoNewPrivs:\t0", "~Eff:\t00000000a80425fb", "~wrote", "~not permitted", "..."]
soon GET pods/a/log?container=e -> 200 ["~CapEff:\t0000000000001000", "~Read-only file system", "~\nset", "..."]
$in 'id; grep NoNew /proc/self/status; grep " /proc/sys " /proc/mounts' -> 0 ["~uid=7 gid=8", "~NoNewPrivs:\t1", "~proc ro,", "..."]

## shareProcessNamespace shares PIDs, and runAsNonRoot violations and missing seccomp profiles block containers
POST pods {$a, spec: {$quick, shareProcessNamespace: true, automountServiceAccountToken: false, securityContext: {runAsNonRoot: true},
  containers: [{name: c, $idle, securityContext: {runAsGroup: 8}}, {name: d, $sh, args: [-c, sleep 777]},
  {name: e, $idle, securityContext: {runAsUser: 0}},
  {name: f, $idle, securityContext: {seccompProfile: {type: Localhost, localhostProfile: none.json}}}]}}
soon GET pods/a -> 200 {status: {phase: Pending, containerStatuses: [{ready: true}, {ready: true},
  {state: {waiting: {reason: CreateContainerConfigError, message: "~non-root"}}}, {state: {waiting: {reason: CreateContainerError}}}]}}
$in 'id; ps; test ! -e /var/run/secrets' -> 0 ["~(nobody) gid=8", "~sleep 777", "..."]

## Safe sysctls are applied with dot or slash separators
POST pods {$a, spec: {$quick, containers: [{name: c, $idle}],
  securityContext: {sysctls: [{name: kernel/shm_rmid_forced, value: "1"}, {name: net.ipv4.ip_local_port_range, value: 2000 3000}]}}}
soon GET pods/a -> 200 $ready
$in 'echo $(sysctl -n kernel.shm_rmid_forced net.ipv4.ip_local_port_range)' -> 0 1 2000 3000

## A pod with an unsafe sysctl is rejected
POST pods {$a, spec: {$quick, containers: [{name: c, $idle}], securityContext: {sysctls: [{name: kernel.msgmax, value: "9999"}]}}}
soon GET pods/a -> 200 {status: {phase: Failed, reason: SysctlForbidden}}

## An ephemeral container sees another container's processes only with targetContainerName
POST pods {$a, spec: {$quick, containers: [{name: c, $idle}]}}
soon GET pods/a -> 200 $ready
let ps $sh, args: [-c, "ps | cat"]
PATCH pods/a/ephemeralcontainers {spec: {ephemeralContainers: [{name: d, $ps}, {name: e, $ps, targetContainerName: c}]}}
soon GET pods/a/log?container=d -> 200 ["~PID", "!~sleep", "..."]
soon GET pods/a/log?container=e -> 200 "~sleep 999"

## hostPID and hostIPC use the host's namespaces
POST pods {$a, spec: {$quick, hostPID: true, hostIPC: true, containers: [{name: c, $idle}]}}
RUN echo $(readlink /proc/self/ns/pid /proc/self/ns/ipc) -> 0 "=>node"
soon $in 'echo $(readlink /proc/self/ns/pid; readlink /proc/self/ns/ipc)' -> 0 "$node"

## A Localhost seccomp profile blocks the listed syscalls
RUN mkdir -p $dir/node/seccomp && echo '{"defaultAction": "SCMP_ACT_ALLOW",
  "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]}' >$dir/node/seccomp/no-mkdir.json
POST pods {$a, spec: {$quick, containers: [{name: c, $sh, args: [-c, "mkdir /d; touch /f && echo wrote; sleep 999"],
  securityContext: {runAsUser: 0, seccompProfile: {type: Localhost, localhostProfile: no-mkdir.json}}}]}}
soon GET pods/a/log -> 200 ["~Operation not permitted", "~wrote", "..."]
