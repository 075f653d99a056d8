let quick terminationGracePeriodSeconds: 0
let a metadata: {name: a}
let sh image: "sh:1"
let idle $sh, args: [-c, sleep 999]
let ready {status: {conditions: [{type: Ready, status: "True"}, "..."]}}
let absent image: absent, imagePullPolicy: Never
let fallback $sh, terminationMessagePolicy: FallbackToLogsOnError

## The termination message comes from the file or, on failure, the log, and log options filter output
POST pods {$a, spec: {restartPolicy: Never, containers: [{name: c, $fallback, args: [-c, seq 3]},
  {name: d, $fallback, args: [-c, "printf log; exit 3"]}, {name: e, $sh, command: [/none]},
  {name: f, $fallback, terminationMessagePath: /said, args: [-c, "echo log; printf file >/said; exit 1"]}]}}
soon GET pods/a -> 200 {status: {phase: Failed, containerStatuses: [{state: {terminated: {reason: Completed, message: null}}},
  {state: {terminated: {reason: Error, exitCode: 3, message: log}}}, {state: {terminated: {reason: StartError, exitCode: 128}}},
  {state: {terminated: {message: file}}}]}}
let log GET pods/a/log?container=c
$log&tailLines=2&limitBytes=1 -> 200 "2"
$log&tailLines=0 -> 200 ""
$log&timestamps=true&follow=true&sinceSeconds=999 -> 200 "~Z 3"
$log&sinceTime=2200-01-01T00:00:00Z -> 200 ""
$log&previous=true -> 400 {message: "~previous terminated container"}
GET pods/a/log -> 400 {message: "~a container name must be specified"}

## A termination message taken from the log keeps the end of a long line
POST pods {$a, spec: {restartPolicy: Never, containers: [{name: c, $fallback, args: [-c, "seq -s , 3000; exit 1"]}]}}
soon GET pods/a -> 200 {status: {phase: Failed}}
GET pods/a -> 200 {status: {containerStatuses: [{state: {terminated: {message: ["~,2600,", "~,3000\n", "!~,2500,", "..."]}}}]}}

## An image change restarts a container even with restartPolicy Never, and activeDeadlineSeconds fails the pod
POST pods {$a, spec: {$quick, restartPolicy: Never, containers: [{name: c, $idle}]}}
soon GET pods/a -> 200 $ready
STRATEGIC pods/a {spec: {containers: [{name: c, image: "docker.io/library/sh:1"}]}}
soon GET pods/a -> 200 {status: {observedGeneration: 2, containerStatuses: [{restartCount: 1, ready: true}]}}
PATCH pods/a {spec: {activeDeadlineSeconds: 1}}
soon GET pods/a -> 200 {status: {phase: Failed, reason: DeadlineExceeded, containerStatuses: [{state: {terminated: {}}}]}}

## postStart and preStop hooks run in order before SIGTERM, and sidecars stop last
RUN mkdir -m 777 $dir/order
let noting $sh, workingDir: /v, volumeMounts: [{name: v, mountPath: /v}]
let script "trap 'echo $0 >>log; exit' TERM; touch $0; sleep 999 & wait"
POST pods {$a, spec: {volumes: [{name: v, hostPath: {path: $dir/order}}],
  initContainers: [{name: s, restartPolicy: Always, $noting, args: [-c, $script, side]}],
  containers: [{name: c, $noting, args: [-c, $script, main],
  lifecycle: {postStart: {exec: {command: [/sh, -c, echo post >>log]}}, preStop: {exec: {command: [/sh, -c, "echo pre >>log; false"]}}}}]}}
soon GET pods/a -> 200 $ready
soon RUN cd $dir/order && ls side main
DELETE pods/a
soon GET pods/a -> 404
RUN xargs <$dir/order/log -> 0 post pre main side
soon GET events -> 200 "~FailedPreStopHook"

## A failed postStart hook kills the container
POST pods {$a, spec: {$quick, restartPolicy: Never, containers: [{name: c, $idle, lifecycle: {postStart: {httpGet: {port: 1}}}}]}}
soon GET pods/a -> 200 {status: {phase: Failed, containerStatuses: [{restartCount: 0, state: {terminated: {exitCode: 137}}}]}}
soon GET events -> 200 "~FailedPostStartHook"

## A running init container can be resized in place
POST pods {$a, spec: {$quick, initContainers: [{name: i, $idle, resources: {limits: {memory: 32Mi}}}], containers: [{name: c, $idle}]}}
soon GET pods/a -> 200 {status: {initContainerStatuses: [{state: {running: {}}}]}}
STRATEGIC pods/a/resize {spec: {initContainers: [{name: i, resources: {limits: {memory: 64Mi}}}]}}
soon GET pods/a -> 200 {status: {conditions: "!~PodResize",
  initContainerStatuses: [{restartCount: 0, resources: {limits: {memory: 64Mi}}}]}}

## A log request for a waiting container returns the reason
POST pods {$a, spec: {$quick, initContainers: [{name: i, $absent}], containers: [{name: c, $idle}]}}
soon GET pods/a -> 200 {status: {initContainerStatuses: [{state: {waiting: {reason: ErrImageNeverPull}}}]}}
soon GET pods/a/log -> 400 {message: "~waiting to start: PodInitializing"}

## Container statuses are sorted by name
POST pods {$a, spec: {$quick, containers: [{name: z, $absent}, {name: c, $absent}]}}
soon GET pods/a -> 200 {status: {containerStatuses: [{state: {waiting: {reason: ErrImageNeverPull}}}, {}]}}
GET pods/a -> 200 {status: {containerStatuses: [{name: c}, {name: z}]}}

## An FQDN hostname over the kernel limit is reported in an event
POST pods {$a, spec: {$quick, setHostnameAsFQDN: true, subdomain: a-subdomain-with-a-name-that-goes-on-and-on, containers: [{name: c, $idle}]}}
soon GET events -> 200 "~is too long (64 characters is the max"

## The node agent records node lifecycle events
soon GET /api/v1/events?fieldSelector=involvedObject.name=n1 -> 200 ["~Starting kubelet.", "~Node n1 status is now: NodeReady", "..."]
soon GET /api/v1/events?fieldSelector=reason=NodeAllocatableEnforced -> 200 ["~Updated Node Allocatable limit across pods", "..."]

## Logs older than the last two container instances are garbage collected
POST pods {metadata: {name: a}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: c, image: "sh:1", args: [-c, echo]}]}}
soon GET pods/a -> 200 {status: {containerStatuses: [{restartCount: 2}]}}
soon RUN find $dir -path "*/$ns*/c/*.log" -printf '%f ' -> 0 ["!~0.log", "~2.log", "..."]
