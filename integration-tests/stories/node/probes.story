let quick terminationGracePeriodSeconds: 0
let a metadata: {name: a}
let sh image: "sh:1"
let idle $sh, args: [-c, sleep 999]
let in RUN ironclad exec a -- /sh -c
let ready {status: {conditions: [{type: Ready, status: "True"}, "..."]}}
let often periodSeconds: 1, timeoutSeconds: 20
let here $sh, workingDir: /dev/shm

## A container that is not alive starts anew even if it ends well, and its log is kept
POST pods {$a, spec: {$quick, restartPolicy: OnFailure, containers: [{name: c, $here,
  args: [-c, "trap 'echo bye; exit 0' TERM; mkdir once && touch ill; sleep 999 & wait"],
  livenessProbe: {$often, failureThreshold: 1, terminationGracePeriodSeconds: 30, exec: {command: [/sh, -c, "! rm ill"]}}}]}}
soon GET pods/a -> 200 {status: {phase: Running, containerStatuses: [{restartCount: 1, lastState: {terminated: {exitCode: 0}}}]}}
GET pods/a/log?previous=true -> 200 bye
soon GET events -> 200 {items: [{reason: Killing, message: "~failed liveness probe"}, {reason: Unhealthy}, "..."]}

## A pod is ready when it has started, answers, and its gates are open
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

## Variables are filled in a probe's command
POST pods {$a, spec: {$quick, containers: [{name: c, $idle, env: [{name: V, value: x}],
  readinessProbe: {$often, exec: {command: [/sh, -c, "test '$(V)' = x"]}}}]}}
soon GET pods/a -> 200 $ready

## A probe that takes too long has failed
POST pods {$a, spec: {$quick, restartPolicy: Never, containers: [{name: c, $idle,
  startupProbe: {periodSeconds: 1, failureThreshold: 1, exec: {command: [/sh, -c, sleep 99]}}}]}}
soon GET pods/a -> 200 {status: {phase: Failed, containerStatuses: [{restartCount: 0, started: false}]}}

## A container that keeps failing must wait, and both logs are that of its last run
POST pods {$a, spec: {$quick, containers: [{name: c, $here, args: [-c, "echo >>runs; wc -l <runs; exit 1"]}]}}
soon GET pods/a -> 200 {status: {phase: Running, containerStatuses: [{state: {waiting: {reason: CrashLoopBackOff}}}]}}
GET pods/a/log?previous=true -> 200 "!~1"
GET pods/a/log -> 200 "!~1"
