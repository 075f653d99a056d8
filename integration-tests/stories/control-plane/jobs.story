let c containers: [{name: c, image: i}]
let p {metadata: {name: "=>p"}}
let q {metadata: {name: "=>q"}}
let job POST jobs {metadata: {name: x}, spec: {template: {spec: {restartPolicy: Never, $c}}
let two completionMode: Indexed, completions: 2, parallelism: 2
let succeeded {status: {phase: Succeeded}}
# Long ago, so that the back-off is over.
let failed {status: {phase: Failed, containerStatuses: [{name: c, state: {terminated: {exitCode: 7, finishedAt: "2020-01-01T00:00:00Z"}}}]}}
let seven onExitCodes: {operator: In, values: [7]}
let pending GET pods?fieldSelector=status.phase=Pending

## Each index has a back-off limit of its own
$job, $two, backoffLimitPerIndex: 1}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$q/status $succeeded
PATCH pods/$p/status $failed
soon $pending -> 200 {items: [{metadata: {name: "=>p", annotations: {batch.kubernetes.io/job-index-failure-count: "1"}}}]}
PATCH pods/$p/status $failed
soon GET jobs/x -> 200 {status: {failed: 2, failedIndexes: "0", completedIndexes: "1", conditions: [{}, {reason: FailedIndexes}]}}

## FailIndex skips the retries, and too many failed indexes end the Job
$job, $two, backoffLimitPerIndex: 5, maxFailedIndexes: 0, podFailurePolicy: {rules: [{action: FailIndex, $seven}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$q/status $failed
soon GET jobs/x -> 200 {status: {failed: 2, conditions: [{}, {type: Failed, reason: MaxFailedIndexesExceeded}]}}

## FailJob ends the Job at the first such exit
$job, podFailurePolicy: {rules: [{action: FailJob, $seven}]}}}
soon $pending -> 200 {items: [$p]}
PATCH pods/$p/status $failed
soon GET jobs/x -> 200 {status: {conditions: [{type: FailureTarget}, {reason: PodFailurePolicy, message: "~exit code 7"}]}}

## An ignored failure is not counted
$job, backoffLimit: 0, podFailurePolicy: {rules: [{action: Ignore, $seven}]}}}
soon $pending -> 200 {items: [$p]}
PATCH pods/$p/status $failed
soon $pending -> 200 {items: [$q]}
PATCH pods/$q/status $succeeded
soon GET jobs/x -> 200 {status: {failed: null, succeeded: 1, conditions: [{}, {type: Complete}]}}

## A success policy ends the Job and its other pods
$job, $two, successPolicy: {rules: [{succeededIndexes: "0"}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$p/status $succeeded
soon GET jobs/x -> 200 {status: {conditions: [{type: SuccessCriteriaMet}, {type: Complete, reason: SuccessPolicy}]}}
soon GET pods/$q -> 404

## Failed indexes go before a success policy that the last pod meets
$job, $two, backoffLimitPerIndex: 0, successPolicy: {rules: [{succeededCount: 1}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$p/status $failed
PATCH pods/$q/status $succeeded
soon GET jobs/x -> 200 {status: {conditions: [{}, {}]}}
GET jobs/x -> 200 {status: {conditions: [{}, {reason: FailedIndexes}]}}

## Suspending takes the pods away, and is no failure
$job, backoffLimit: 0}}
soon GET jobs/x -> 200 {status: {active: 1}}
PATCH jobs/x {spec: {suspend: true}}
soon GET pods -> 200 {items: []}
soon GET jobs/x -> 200 {status: {active: null, conditions: [{type: Suspended, status: "True"}]}}
PATCH jobs/x {spec: {suspend: false}}
soon GET jobs/x -> 200 {status: {active: 1, failed: null, conditions: [{reason: JobResumed}]}}

## A Job managed by another is left alone
$job, managedBy: example.com/other}}
still GET jobs/x -> 200 {status: {startTime: null, active: null}}

## A Job fails at its deadline, and goes after its time to live
$job, activeDeadlineSeconds: 1}}
soon GET jobs/x -> 200 {status: {conditions: [{}, {type: Failed, reason: DeadlineExceeded}]}}
PATCH jobs/x {spec: {ttlSecondsAfterFinished: 0}}
soon GET jobs/x -> 404

## With the policy Failed a terminating pod is not replaced yet
$job, podReplacementPolicy: Failed}}
soon $pending -> 200 {items: [$p]}
POST pods/$p/binding {apiVersion: v1, kind: Binding, metadata: {name: $p}, target: {name: n1}}
DELETE pods/$p
soon GET jobs/x -> 200 {status: {terminating: 1, active: null, failed: null}}
PATCH pods/$p/status $failed
soon GET jobs/x -> 200 {status: {terminating: 0, active: 1, failed: 1}}

## An indexed Job shrinks by its highest indexes
$job, $two}}
soon $pending -> 200 {items: [$p, $q]}
PATCH jobs/x {spec: {completions: 1, parallelism: 1}}
soon GET pods -> 200 {items: [{metadata: {name: $p}, spec: {hostname: x-0}}]}

## A pod that is adopted again is still tracked
$job}}
soon $pending -> 200 {items: [$p]}
PATCH pods/$p {metadata: {ownerReferences: null}}
soon GET pods/$p -> 200 {metadata: {ownerReferences: [{}]}}
still GET pods/$p -> 200 {metadata: {finalizers: [batch.kubernetes.io/job-tracking]}}

## An index that waits for its next try does not keep a Job from succeeding
$job, $two, backoffLimitPerIndex: 5, successPolicy: {rules: [{succeededCount: 1}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$p/status {status: {phase: Failed}}
PATCH pods/$q/status $succeeded
soon GET jobs/x -> 200 {status: {conditions: [{type: Complete}, "..."]}}

## Nor its namespace from going
# Kubernetes 1.34 does not get there in the time of a story.
$job, $two, backoffLimitPerIndex: 5}}
soon $pending -> 200 {items: [$p, $q]}
DELETE namespaces/$ns
soon GET namespaces/$ns -> 404
