let quick terminationGracePeriodSeconds: 0
let a metadata: {name: a}
let sh image: "sh:1"
let idle $sh, args: [-c, sleep 999]
let in RUN ironclad exec a -- /sh -c
let ready {status: {conditions: [{type: Ready, status: "True"}, "..."]}}
let often periodSeconds: 1, timeoutSeconds: 20
let here $sh, workingDir: /dev/shm

## A failed liveness probe restarts the container even if it exits 0, and the previous log is kept
POST pods {$a, spec: {$quick, restartPolicy: OnFailure, containers: [{name: c, $here,
  args: [-c, "trap 'echo bye; exit 0' TERM; mkdir once && touch ill; sleep 999 & wait"],
  livenessProbe: {$often, failureThreshold: 1, terminationGracePeriodSeconds: 30, exec: {command: [/sh, -c, "! rm ill"]}}}]}}
soon GET pods/a -> 200 {status: {phase: Running, containerStatuses: [{restartCount: 1, lastState: {terminated: {exitCode: 0}}}]}}
GET pods/a/log?previous=true -> 200 bye
soon GET events -> 200 {items: [{reason: Killing, message: "~failed liveness probe"}, {reason: Unhealthy}, "..."]}

## Pod readiness requires the startup probe, readiness probe and readiness gates to pass
POST pods {$a, spec: {$quick, readinessGates: [{conditionType: x.test/gate}], containers: [{name: c, $here,
  args: [-c, "until test -e ok; do sleep 0.2; done; httpd -fp 8080"], ports: [{name: web, containerPort: 8080}],
  startupProbe: {$often, failureThreshold: 99, tcpSocket: {port: web}},
  livenessProbe: {$often, failureThreshold: 1, tcpSocket: {port: web}},
  readinessProbe: {$often, failureThreshold: 1, httpGet: {port: web, path: "ok?a=b"}}}]}}
soon GET pods/a -> 200 {status: {phase: Running, containerStatuses: [{started: false, ready: false}]}}
$in 'touch ok'
soon GET pods/a -> 200 {status: {conditions: [{type: Ready, reason: ReadinessGatesNotReady}, "..."]}}
STRATEGIC pods/a/status {status: {conditions: [{type: x.test/gate, status: "True"}]}}
soon GET pods/a -> 200 {status: {conditions: [{type: Ready, status: "True", reason: null, message: null}, "..."]}}
$in 'rm ok'
soon GET pods/a -> 200 {status: {containerStatuses: [{started: true, ready: false, restartCount: 0}], podIPs: [{}],
  conditions: [{type: Ready, reason: ContainersNotReady}, {type: x.test/gate, status: "True"}, "..."]}}
soon GET events -> 200 "~statuscode: 404"

## Environment variables are expanded in an exec probe command
POST pods {$a, spec: {$quick, containers: [{name: c, $idle, env: [{name: V, value: x}],
  readinessProbe: {$often, exec: {command: [/sh, -c, "test '$(V)' = x"]}}}]}}
soon GET pods/a -> 200 $ready

## A probe that times out fails
POST pods {$a, spec: {$quick, restartPolicy: Never, containers: [{name: c, $idle,
  startupProbe: {periodSeconds: 1, failureThreshold: 1, exec: {command: [/sh, -c, sleep 99]}}}]}}
soon GET pods/a -> 200 {status: {phase: Failed, containerStatuses: [{restartCount: 0, started: false}]}}

## In CrashLoopBackOff, both the current and previous logs come from the last run
POST pods {$a, spec: {$quick, containers: [{name: c, $here, args: [-c, "echo >>runs; wc -l <runs; exit 1"]}]}}
soon GET pods/a -> 200 {status: {phase: Running, containerStatuses: [{state: {waiting: {reason: CrashLoopBackOff}}}]}}
GET pods/a/log?previous=true -> 200 "!~1"
GET pods/a/log -> 200 "!~1"
