let quick terminationGracePeriodSeconds: 0
let a metadata: {name: a}
let sh image: "sh:1"
let idle $sh, args: [-c, sleep 999]
let in RUN ironclad exec a -c c -- /sh -c
let ready {status: {conditions: [{type: Ready, status: "True"}, "..."]}}
let noting $sh, workingDir: /v, volumeMounts: [{name: v, mountPath: /v}]
let volume volumes: [{name: v, emptyDir: {}}]

## The downward API falls back to the pod-level limit, and a container waits for a missing envFrom source
POST pods {$a, spec: {restartPolicy: Never, resources: {limits: {memory: 64Mi}}, containers: [{name: c, $sh, args: [-c, "echo $(P_k) $(M)"],
  envFrom: [{prefix: P_, configMapRef: {name: a}}],
  env: [{name: M, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}]}]}}
soon GET pods/a -> 200 {status: {containerStatuses: [{state: {waiting: {reason: CreateContainerConfigError}}}]}}
POST configmaps {$a, data: {k: v}}
soon GET pods/a -> 200 {status: {phase: Succeeded}}
GET pods/a/log -> 200 v 64

## Pod-level resources can be resized without changing any container
POST pods {$a, spec: {$quick, resources: {limits: {memory: 64Mi}}, containers: [{name: c, $idle, resources: {limits: {memory: 32Mi}}}]}}
  -> 201 {metadata: {uid: "=>uid"}}
soon GET pods/a -> 200 $ready
STRATEGIC pods/a/resize {spec: {resources: {limits: {memory: 128Mi}}}}
soon GET pods/a -> 200 {status: {observedGeneration: 2, resources: {limits: {memory: 128Mi}}}}
RUN find /sys/fs/cgroup -path '*/pod$uid/memory.max' -o -path '*/pod$uid/memory.limit_in_bytes' | xargs cat -> 0 "~134217728"

## A resize can lower the pod's total CPU limit below one container's old limit
let large resources: {requests: {cpu: 10m}, limits: {cpu: 900m}}
let small resources: {limits: {cpu: 200m}}
POST pods {$a, spec: {$quick, containers: [{name: c, $idle, $large}, {name: d, $idle, $large}]}}
soon GET pods/a -> 200 $ready
STRATEGIC pods/a/resize {spec: {containers: [{name: c, $small}, {name: d, $small}]}}
soon GET pods/a -> 200 {status: {conditions: "!~PodResize", resources: {limits: {cpu: 400m}}, containerStatuses: [{$small}, {$small}]}}

## Restarts caused by a resize do not trigger crash backoff
POST pods {$a, spec: {$quick, containers: [{name: c, $idle, resources: {limits: {memory: 32Mi}},
  resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]}]}}
soon GET pods/a -> 200 $ready
STRATEGIC pods/a/resize {spec: {containers: [{name: c, resources: {limits: {memory: 48Mi}}}]}}
soon GET pods/a -> 200 {status: {containerStatuses: [{restartCount: 1, ready: true}]}}
STRATEGIC pods/a/resize {spec: {containers: [{name: c, resources: {limits: {memory: 64Mi}}}]}}
soon GET pods/a -> 200 {status: {observedGeneration: 3, containerStatuses: [{restartCount: 2, resources: {limits: {memory: 64Mi}}}]}}
GET events -> 200 "!~BackOff"

## A container that succeeds on retry causes no BackOff event, and the pod keeps its IP
POST pods {$a, spec: {$volume, restartPolicy: OnFailure, containers: [{name: c, $noting, args: [-c, "! mkdir once"]}]}}
soon GET pods/a -> 200 {status: {phase: Succeeded, podIP: "=>ip", containerStatuses: [{restartCount: 1}]}}
still GET events -> 200 "!~BackOff"
GET pods/a -> 200 {status: {podIP: $ip}}

## A sidecar's preStop hook runs without waiting for the main containers to exit
POST pods {metadata: {name: a, finalizers: [a.b/c]}, spec: {$volume,
  initContainers: [{name: s, restartPolicy: Always, $noting, args: [-c, "trap exit TERM; sleep 999 & wait"],
  lifecycle: {preStop: {exec: {command: [/sh, -c, touch drained]}}}}],
  containers: [{name: c, $noting, args: [-c, "until test -e drained; do sleep 0.2; done"]}]}}
soon GET pods/a -> 200 $ready
DELETE pods/a
soon GET pods/a -> 200 {status: {initContainerStatuses: [{state: {terminated: {}}}]}}
PATCH pods/a {metadata: {finalizers: null}} -> 200 {status: {phase: Succeeded}}

## An OOM-killed init container fails a pod with restartPolicy Never
POST pods {$a, spec: {restartPolicy: Never, containers: [{name: c, $idle}],
  initContainers: [{name: i, $sh, args: [-c, "sleep 1; exec dd if=/dev/zero of=/dev/null bs=200M"], resources: {limits: {memory: 32Mi}}}]}}
soon GET pods/a -> 200 {status: {phase: Failed, conditions: [{type: Initialized, message: "~incomplete status: [i]"}, "..."],
  initContainerStatuses: [{state: {terminated: {exitCode: 137}}}], containerStatuses: [{state: {waiting: {reason: PodInitializing}}}]}}

## A pod deleted before its containers start ends in phase Failed
POST pods {metadata: {name: a, finalizers: [a.b/c]}, spec: {hostNetwork: true, containers: [{name: c, image: x, imagePullPolicy: Never}]}}
soon GET pods/a -> 200 {status: {hostIP: "=>ip", containerStatuses: [{state: {waiting: {reason: ErrImageNeverPull}}}]}}
DELETE pods/a
soon GET pods/a -> 200 {status: {phase: Failed, podIP: $ip, containerStatuses: [{state: {terminated: {reason: ContainerStatusUnknown}}}]}}
PATCH pods/a {metadata: {finalizers: null}}

## Node admission enforces extended resources, and a critical pod preempts their user
PATCH nodes/n1/status {status: {capacity: {example.com/seat: "1"}}}
soon GET nodes/n1 -> 200 {status: {allocatable: {example.com/seat: "1"}}}
let seated $quick, containers: [{name: c, $idle, resources: {limits: {example.com/seat: "1"}}}]
POST pods {$a, spec: {$seated}}
soon GET pods/a -> 200 $ready
POST pods {metadata: {name: c}, spec: {$seated, nodeName: n1}}
soon GET pods/c -> 200 {status: {phase: Failed, reason: OutOfexample.com/seat}}
POST pods {metadata: {name: b}, spec: {$seated, nodeName: n1, priorityClassName: system-node-critical}}
soon GET pods/b -> 200 $ready
soon GET pods/a -> 200 {status: {phase: Failed, reason: Preempting}}

## A Guaranteed pod gets oom_score_adj -997 where the host permits it
RUN echo -997 2>/dev/null >/proc/self/oom_score_adj; echo score $(cat /proc/self/oom_score_adj) -> 0 "=>least"
POST pods {$a, spec: {$quick, containers: [{name: c, $idle, resources: {limits: {cpu: 100m, memory: 32Mi}}}]}}
soon $in 'echo score $(cat /proc/1/oom_score_adj)' -> 0 "$least"

## A RuntimeClass adds its overhead to the pod cgroup and its nodeSelector to the pod
POST runtimeclasses {metadata: {name: heavy}, handler: runc, overhead: {podFixed: {memory: 16Mi}}, scheduling: {nodeSelector: {kubernetes.io/os: linux}}}
soon POST pods {$a, spec: {$quick, runtimeClassName: heavy, containers: [{name: c, $idle, resources: {limits: {memory: 32Mi}}}]}}
  -> 201 {metadata: {uid: "=>uid"}, spec: {nodeSelector: {kubernetes.io/os: linux}}}
soon GET pods/a -> 200 $ready
RUN cd /sys/fs/cgroup; cat memory/*/burstable/pod$uid/memory.limit_in_bytes 2>/dev/null || cat */burstable/pod$uid/memory.max -> 0 "50331648"
